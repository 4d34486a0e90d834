// Storage for a device's private key, API key and contacts.
import { HeliographError } from "./errors.js";
/**
 * A store for tests and demos. The key is lost when the program ends, and the device id cannot be
 * registered again with another key.
 */
export class MemoryStore {
    #secret;
    #apiKeys = new Map();
    #contacts = new Map();
    #records = new Map();
    async loadOrCreateSecret(newSecret) {
        return (this.#secret ??= newSecret);
    }
    async loadApiKey(deviceId) {
        return this.#apiKeys.get(deviceId);
    }
    async saveApiKey(deviceId, saved) {
        this.#apiKeys.set(deviceId, saved);
    }
    async loadContact(deviceId) {
        return this.#contacts.get(deviceId);
    }
    async saveContact(deviceId, link) {
        this.#contacts.set(deviceId, link);
    }
    async removeContact(deviceId) {
        this.#contacts.delete(deviceId);
    }
    async listContacts() {
        return [...this.#contacts.values()];
    }
    async loadRecord(kind, name) {
        return this.#records.get(`${kind}/${name}`);
    }
    async updateRecord(kind, name, update) {
        const key = `${kind}/${name}`;
        const value = update(this.#records.get(key));
        if (value)
            this.#records.set(key, value);
        else
            this.#records.delete(key);
    }
}
const OBJECT_STORE = "keys";
/** A store for browsers. Every script of the same origin can read the keys in the store. */
export class IndexedDbStore {
    #databaseName;
    /** Uses the IndexedDB database `heliograph:NAME`, and creates the database if necessary. */
    constructor(name) {
        this.#databaseName = `heliograph:${name}`;
    }
    loadOrCreateSecret(newSecret) {
        // One transaction reads and writes, so two tabs that start together get the same secret.
        return this.#transact("readwrite", (store) => {
            store.count("secret").onsuccess = ({ target }) => {
                if (target.result === 0)
                    store.add(newSecret, "secret");
            };
            return store.get("secret");
        }).then((existing) => existing ?? newSecret);
    }
    loadApiKey(deviceId) {
        return this.#transact("readonly", (store) => store.get(["api-key", deviceId]));
    }
    async saveApiKey(deviceId, saved) {
        await this.#transact("readwrite", (store) => store.put(saved, ["api-key", deviceId]));
    }
    loadContact(deviceId) {
        return this.#transact("readonly", (store) => store.get(["contact", deviceId]));
    }
    async saveContact(deviceId, link) {
        await this.#transact("readwrite", (store) => store.put(link, ["contact", deviceId]));
    }
    async removeContact(deviceId) {
        await this.#transact("readwrite", (store) => store.delete(["contact", deviceId]));
    }
    listContacts() {
        // In the order of IndexedDB keys, an array follows every string.
        const range = IDBKeyRange.bound(["contact"], ["contact", []]);
        return this.#transact("readonly", (store) => store.getAll(range));
    }
    loadRecord(kind, name) {
        return this.#transact("readonly", (store) => store.get([kind, name]));
    }
    async updateRecord(kind, name, update) {
        await this.#transact("readwrite", (store) => {
            const request = store.get([kind, name]);
            request.onsuccess = () => {
                const value = update(request.result);
                if (value)
                    store.put(value, [kind, name]);
                else
                    store.delete([kind, name]);
            };
            return request;
        });
    }
    #transact(mode, action) {
        return transact(this.#databaseName, mode, action);
    }
}
/** Runs a transaction, and returns the result of `action`'s request after the commit. */
export function transact(databaseName, mode, action) {
    return new Promise((resolve, reject) => {
        const opening = indexedDB.open(databaseName, 1);
        opening.onupgradeneeded = () => opening.result.createObjectStore(OBJECT_STORE);
        opening.onsuccess = () => resolve(opening.result);
        opening.onerror = () => {
            if (opening.error?.name !== "VersionError")
                return reject(opening.error);
            const message = `A newer release has written the database ${databaseName}. Upgrade this package to ` +
                "open it.";
            reject(new HeliographError("store_too_new", message, { cause: opening.error }));
        };
    }).then((database) => new Promise((resolve, reject) => {
        const transaction = database.transaction(OBJECT_STORE, mode, { durability: "strict" });
        const request = action(transaction.objectStore(OBJECT_STORE));
        transaction.oncomplete = () => resolve(request.result);
        transaction.onabort = () => reject(transaction.error);
    }).finally(() => database.close()));
}
