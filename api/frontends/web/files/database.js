// An IndexedDB database with named state values, and messages whose key is `message_id`.

// Safari reports these errors after it has taken the connection away from a suspended page.
const CONNECTION_ERRORS = ["InvalidStateError", "UnknownError"];
const OWNER_KEY = "owner";

const reload = () => location.replace(location.pathname + location.search);
const withPrefix = (prefix) => IDBKeyRange.bound(prefix, `${prefix}\uffff`);

export class Database {
  #name;
  #version;
  #connection;
  #hasConnected = false;
  // The `{ id, onReplaced, isStored }` of this page, if it has claimed the database.
  #owner;

  // A page refuses a database whose `version` is higher than its own.
  constructor(name, version = 1) {
    this.#name = name;
    this.#version = version;
  }

  // Makes this page the only one that can write. When another page claims the database, each write
  // of this page fails and calls `onReplaced`. Unlike a lock, this needs no help from a suspended
  // page.
  async claim(onReplaced) {
    // A full database still allows deletions, with which the user can make space.
    await this.put({ [OWNER_KEY]: undefined });
    this.#owner = { id: crypto.randomUUID(), onReplaced, isStored: false };
    await this.put({ [OWNER_KEY]: this.#owner.id }).catch(
      (error) => error.name === "QuotaExceededError" || Promise.reject(error),
    );
  }

  get(key) {
    return this.#transact("readonly", (state) => state.get(key));
  }

  // Returns the state values from the key `first` to the key `last`, or with the prefix `first`.
  getRange(first, last) {
    return this.#transact("readonly", (state) =>
      state.getAll(last ? IDBKeyRange.bound(first, last) : withPrefix(first)),
    );
  }

  getMessages() {
    return this.#transact("readonly", (_, messages) => messages.getAll());
  }

  getMessage(id) {
    return this.#transact("readonly", (_, messages) => messages.get(id));
  }

  // Stores state values, stores messages and deletes messages in one atomic transaction. A state
  // value of `undefined` deletes its key, or all keys with that prefix if the key ends with a
  // slash.
  async put(values, updatedMessages = [], deletedIds = []) {
    const storesOwner = this.#owner?.isStored === false && Object.values(values).some((value) => value !== undefined);
    await this.#transact("readwrite", (state, messages) => {
      if (this.#owner) this.#checkOwner(state);
      if (storesOwner) state.put(this.#owner.id, OWNER_KEY);
      for (const [key, value] of Object.entries(values)) {
        if (value === undefined) state.delete(key.endsWith("/") ? withPrefix(key) : key);
        else state.put(value, key);
      }
      for (const message of updatedMessages) messages.put(message);
      for (const id of deletedIds) messages.delete(id);
    });
    if (storesOwner) this.#owner.isStored = true;
  }

  // Deletes all state values and messages, and stores `values`, in one atomic transaction.
  async replaceAll(values) {
    await this.#transact("readwrite", (state, messages) => {
      state.clear();
      messages.clear();
      for (const [key, value] of Object.entries(values)) state.put(value, key);
    });
  }

  deleteDatabase() {
    indexedDB.deleteDatabase(this.#name);
  }

  #checkOwner(state) {
    state.get(OWNER_KEY).onsuccess = ({ target }) => {
      if (target.result === this.#owner.id || !(target.result || this.#owner.isStored)) return;
      state.transaction.abort();
      this.#owner.onReplaced();
    };
  }

  #connect() {
    return new Promise((resolve, reject) => {
      const request = indexedDB.open(this.#name, this.#version);
      request.onupgradeneeded = ({ oldVersion }) => {
        if (oldVersion > 0) return;
        // The browser has deleted the data that this page has in memory.
        if (this.#hasConnected) {
          request.transaction.abort();
          return reload();
        }
        request.result.createObjectStore("state");
        request.result.createObjectStore("messages", { keyPath: "message_id" });
      };
      request.onsuccess = () => {
        // The database is being deleted because the user signed out, possibly in another tab.
        request.result.onversionchange = () => {
          request.result.close();
          reload();
        };
        this.#hasConnected = true;
        resolve(request.result);
      };
      request.onerror = () => reject(request.error);
    });
  }

  // Runs `action` on both object stores in one transaction. Resolves to the result of its request
  // when the transaction is on disk, so that the caller may then acknowledge a message.
  async #transact(mode, action, canRetry = true) {
    const connection = (this.#connection ??= this.#connect());
    try {
      const transaction = (await connection).transaction(["state", "messages"], mode, { durability: "strict" });
      return await new Promise((resolve, reject) => {
        transaction.onabort = () => reject(transaction.error ?? new DOMException("", "AbortError"));
        try {
          const request = action(transaction.objectStore("state"), transaction.objectStore("messages"));
          transaction.oncomplete = () => resolve(request?.result);
        } catch (error) {
          reject(error);
          transaction.abort();
        }
      });
    } catch (error) {
      if (!CONNECTION_ERRORS.includes(error.name)) throw error;
      if (this.#connection === connection) this.#connection = undefined;
      connection.then((database) => database.close()).catch(() => {});
      if (canRetry) return this.#transact(mode, action, false);
      throw error;
    }
  }
}
