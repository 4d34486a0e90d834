// Lets one tab at a time run the messenger, because two tabs would encrypt with the same keys. The
// newest tab wins, since opening a link usually opens a new tab.
//
// The SDK stores its keys before it uses them, so a tab that cannot write can do no harm. The
// newest tab therefore does not wait for the others, which a phone may have suspended.

// Resolves when this tab has the database to itself. Calls `onReplaced` when another tab has taken
// it.
export async function takeOver(database, onReplaced) {
  await database.claim(onReplaced);
  const check = () => database.put({}).catch(() => {});
  const channel = new BroadcastChannel("messenger");
  channel.onmessage = check;
  document.addEventListener("visibilitychange", check);
  channel.postMessage("claimed");
}
