// What this browser keeps: the account with its keys, which scripts can use and not read, and what was written.

const NAME = "messages";

const opened = new Promise((resolve, reject) => {
  const request = indexedDB.open(NAME, 1);
  request.onupgradeneeded = () => {
    request.result.createObjectStore("state");
    request.result.createObjectStore("messages", { keyPath: "message_id" });
  };
  request.onsuccess = () => {
    // Somebody has signed out, maybe in another window.
    request.result.onversionchange = () => {
      request.result.close();
      location.replace(location.pathname + location.search);
    };
    resolve(request.result);
  };
  request.onerror = () => reject(request.error);
});

// Runs `work` with both tables in one transaction; answers what its request found, once all is on disk.
async function within(mode, work) {
  const transaction = (await opened).transaction(["state", "messages"], mode);
  return new Promise((resolve, reject) => {
    const request = work(transaction.objectStore("state"), transaction.objectStore("messages"));
    transaction.oncomplete = () => resolve(request?.result);
    transaction.onabort = () => reject(transaction.error);
  });
}

export const get = (key) => within("readonly", (state) => state.get(key));

export const getMessages = () => within("readonly", (_, messages) => messages.getAll());

export const getMessage = (id) => within("readonly", (_, messages) => messages.get(id));

// Keeps values by their keys, and messages, and deletes messages by their ids, all or none.
export const put = (values, written = [], deleted = []) =>
  within("readwrite", (state, messages) => {
    for (const [key, value] of Object.entries(values)) state.put(value, key);
    for (const message of written) messages.put(message);
    for (const id of deleted) messages.delete(id);
  });

export const forget = () => indexedDB.deleteDatabase(NAME);
