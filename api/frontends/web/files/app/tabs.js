// Lets one tab at a time run the messenger, because two tabs would encrypt with the same keys. The
// newest tab wins, since opening a link usually opens a new tab.
//
// The SDK stores its keys before it uses them, so a tab that cannot write can do no harm. The
// newest tab therefore does not wait for the others, which a phone may have suspended.

import { failure } from "../errors.js";

// A private window of Safari cannot store the blobs that vault.js needs. A transaction that tries
// never ends if it has read something first, so the test comes before the claim.
async function requireBlobs(database) {
  await database.put({ blob: new Blob() }).catch((error) => {
    if (error.name === "UnknownError") throw failure("private_window", error);
  });
  await database.put({ blob: undefined });
}

// Resolves when this tab has the database to itself. Calls `onReplaced` when another tab has taken
// it.
export async function takeOver(database, onReplaced) {
  await requireBlobs(database);
  await database.claim(onReplaced);
  const check = () => database.put({}).catch(() => {});
  const channel = new BroadcastChannel("messenger");
  channel.onmessage = check;
  document.addEventListener("visibilitychange", check);
  channel.postMessage("claimed");
}
