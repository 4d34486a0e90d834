// Functions that run in a page, and load or inspect its storage. The format of a dump is described
// in fixtures/format-2/clients/README.md.

/** Writes a dump into the empty storage of the page's origin. */
async function loadStorage(dump) {
  const decode = async (value) => {
    if (value === null || typeof value !== "object") return value;
    if (Array.isArray(value)) return Promise.all(value.map(decode));
    const bytes = () => Uint8Array.fromBase64(value.base64);
    switch (value.$type) {
      case "undefined":
        return undefined;
      case "Uint8Array":
        return bytes();
      case "Blob":
        return new Blob([bytes()], { type: value.type });
      case "CryptoKey":
        return crypto.subtle.importKey("pkcs8", bytes(), value.algorithm, value.extractable, value.usages);
      default: {
        const entries = Object.entries(value).map(async ([name, field]) => [name, await decode(field)]);
        return Object.fromEntries(await Promise.all(entries));
      }
    }
  };
  Object.assign(localStorage, dump.localStorage);
  for (const { name, version, stores } of await decode(dump.databases)) {
    const opening = indexedDB.open(name, version);
    opening.onupgradeneeded = () => {
      for (const { name, keyPath, autoIncrement, indexes, records } of stores) {
        const store = opening.result.createObjectStore(name, { keyPath, autoIncrement });
        for (const index of indexes) store.createIndex(index.name, index.keyPath, index);
        for (const { key, value } of records) store.add(value, keyPath === null ? key : undefined);
      }
    };
    await new Promise((onsuccess, onerror) => Object.assign(opening, { onsuccess, onerror }));
    opening.result.close();
  }
}

/** Returns the version of each database, and the keys in each of its object stores. */
async function listStorage() {
  const result = (request) =>
    new Promise((onsuccess, onerror) => Object.assign(request, { onsuccess, onerror })).then(() => request.result);
  const listing = {};
  for (const { name, version } of await indexedDB.databases()) {
    const database = await result(indexedDB.open(name));
    listing[name] = { version, keys: {} };
    for (const store of database.objectStoreNames) {
      listing[name].keys[store] = await result(database.transaction(store).objectStore(store).getAllKeys());
    }
    database.close();
  }
  return listing;
}

module.exports = { listStorage, loadStorage };
