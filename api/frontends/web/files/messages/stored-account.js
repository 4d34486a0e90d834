// The record of the account in this browser. Its private keys are stored as PKCS #8 bytes, because
// WebKit reads a record with an X25519 `CryptoKey` back as null. A record of version 1 has
// non-extractable `CryptoKey` objects, which cannot be converted and so stay as they are.

import { importPrivateKey } from "./radio-crypto.js";
import { store } from "./store.js";

/**
 * @typedef {object} KeyPair
 * @property {string} publicKey In Base64.
 * @property {CryptoKey} [privateKey]
 * @property {Uint8Array} [pkcs8] The private key.
 *
 * @typedef {object} Account
 * @property {KeyPair} key The Ed25519 keys that sign in.
 * @property {KeyPair} node The X25519 keys of the account's mesh node.
 * @property {string} name
 * @property {string} nodeId
 * @property {number} since Earlier messages count as read. Unix time in milliseconds.
 * @property {Uint8Array} [entropy] The recovery phrase, until the user has saved it.
 */

// Tells the next page load why the account is gone.
const DELETED_FLAG = "radioAccountDeleted";

/**
 * Runs `action` while no other tab reads or changes the account.
 * @template T
 * @param {() => Promise<T>} action
 */
const exclusively = (action) => navigator.locks.request("account", action);

/**
 * Returns the account with usable keys. Returns undefined if there is none, and null if the browser
 * cannot read it.
 * @returns {Promise<Account | null | undefined>}
 */
export async function loadAccount() {
  const record = await store.get("account");
  if (!record) return record;
  /** @type {(pair: KeyPair, name: string, usage: string) => Promise<KeyPair>} */
  const open = async (pair, name, usage) => ({
    ...pair,
    privateKey: pair.privateKey ?? (await importPrivateKey(name, [usage], pair.pkcs8)),
  });
  const [key, node] = [await open(record.key, "Ed25519", "sign"), await open(record.node, "X25519", "deriveBits")];
  return { ...record, key, node };
}

/**
 * Stores the account that `register` returns, unless another tab has stored an account first. An
 * unreadable account is deleted with all its data, so the user must have agreed to that.
 * @param {() => Promise<Account | undefined>} register
 */
export const storeNewAccount = (register) =>
  exclusively(async () => {
    const account = !(await store.get("account")) && (await register());
    if (!account) return;
    const [key, node] = [account.key, account.node].map(({ publicKey, pkcs8 }) => ({ publicKey, pkcs8 }));
    await store.replaceAll({ account: { ...account, key, node } });
  });

/**
 * Changes fields of the stored account. The other fields keep the changes of other tabs.
 * @param {Partial<Account>} changes
 */
export const updateStoredAccount = (changes) =>
  exclusively(async () => {
    const record = await store.get("account");
    if (record) await store.put({ account: { ...record, ...changes } });
  });

/** Removes all data of an account that no longer exists, which also reloads the page. */
export function forgetDeletedAccount() {
  sessionStorage.setItem(DELETED_FLAG, "true");
  store.deleteDatabase();
}

/** Returns true once after `forgetDeletedAccount`. */
export function takeDeletionNotice() {
  const wasDeleted = sessionStorage.getItem(DELETED_FLAG) !== null;
  sessionStorage.removeItem(DELETED_FLAG);
  return wasDeleted;
}
