// IndexedDB storage for the account and its messages. The private keys are stored as
// non-extractable `CryptoKey` objects.

const DATABASE_NAME = "messages";

const database = new Promise((resolve, reject) => {
  const request = indexedDB.open(DATABASE_NAME, 1);
  request.onupgradeneeded = () => {
    request.result.createObjectStore("state");
    request.result.createObjectStore("messages", { keyPath: "message_id" });
  };
  request.onsuccess = () => {
    // The database is being deleted because the user signed out, possibly in another tab.
    request.result.onversionchange = () => {
      request.result.close();
      location.replace(location.pathname + location.search);
    };
    resolve(request.result);
  };
  request.onerror = () => reject(request.error);
});

// Runs `action` on both object stores in one transaction. Resolves to the result of its request
// after the transaction commits.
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

// Stores state values, stores messages and deletes messages in one atomic transaction.
export const put = (values, updatedMessages = [], deletedIds = []) =>
  withTransaction("readwrite", (state, messages) => {
    for (const [key, value] of Object.entries(values)) state.put(value, key);
    for (const message of updatedMessages) messages.put(message);
    for (const id of deletedIds) messages.delete(id);
  });

export const deleteDatabase = () => indexedDB.deleteDatabase(DATABASE_NAME);
