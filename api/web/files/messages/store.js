// What this browser keeps: the account with its keys, which scripts can use and not read, and what was written.

const DATABASE_NAME = "messages";

const database = new Promise((resolve, reject) => {
  const request = indexedDB.open(DATABASE_NAME, 1);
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
async function withTransaction(mode, action) {
  const transaction = (await database).transaction(["state", "messages"], mode);
  return new Promise((resolve, reject) => {
    const request = action(transaction.objectStore("state"), transaction.objectStore("messages"));
    transaction.oncomplete = () => resolve(request?.result);
    transaction.onabort = () => reject(transaction.error);
  });
}

export const get = (key) => withTransaction("readonly", (state) => state.get(key));

export const getMessages = () => withTransaction("readonly", (_, messages) => messages.getAll());

export const getMessage = (id) => withTransaction("readonly", (_, messages) => messages.get(id));

// Keeps values by their keys, and messages, and deletes messages by their ids, all or none.
export const put = (values, updatedMessages = [], deletedIds = []) =>
  withTransaction("readwrite", (state, messages) => {
    for (const [key, value] of Object.entries(values)) state.put(value, key);
    for (const message of updatedMessages) messages.put(message);
    for (const id of deletedIds) messages.delete(id);
  });

export const deleteDatabase = () => indexedDB.deleteDatabase(DATABASE_NAME);
