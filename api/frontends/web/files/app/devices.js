// What the devices of one user tell each other: how the user can recognize each device, and the
// blocks. They send it in a group that has no other member, so no other user can read it.

import { mergeBlocks, ownBlocks } from "./blocks.js";
import { cleanName, encodeControl } from "./formats.js";

/** @import { Decision } from "./blocks.js" */
/** @import { History } from "./history.js" */
/** @import { Session } from "./session.js" */
/** @import { Group, GroupInfo } from "../../../../clients/typescript/src/groups.js" */

// This many blocks fit in one message, even if their names have the maximum length.
const BLOCKS_PER_MESSAGE = 100;
// The words in a user agent, and their meaning. Most user agents have several, so the order matters.
const BROWSERS = {
  Edg: "Edge",
  OPR: "Opera",
  SamsungBrowser: "Samsung Internet",
  Firefox: "Firefox",
  FxiOS: "Firefox",
  Chrome: "Chrome",
  CriOS: "Chrome",
  Safari: "Safari",
};
const SYSTEMS = {
  Android: "Android",
  iPhone: "iPhone",
  iPad: "iPad",
  CrOS: "ChromeOS",
  Windows: "Windows",
  Mac: "Mac",
  Linux: "Linux",
};

/** Returns the browser and the system, by which a user recognizes this device. */
export function describeDevice() {
  /** @param {Record<string, string>} names */
  const find = (names) => Object.entries(names).find(([word]) => navigator.userAgent.includes(word))?.[1];
  return [find(BROWSERS), find(SYSTEMS)].filter(Boolean).join(", ");
}

/**
 * Records how another device describes itself, without saving. The first description stays, so that
 * a thief cannot make a device pass as another.
 * @param {History} history
 * @param {string} device
 * @param {{ label?: unknown, addedAt?: unknown }} description
 */
export function rememberDevice({ account }, device, { label, addedAt }) {
  if (cleanName(label) && !account.deviceLabels?.[device])
    account.deviceLabels = { ...account.deviceLabels, [device]: cleanName(label) };
  if (typeof addedAt === "number" && addedAt > 0 && new Date(addedAt).getTime())
    account.deviceDates = { [device]: addedAt, ...account.deviceDates };
}

/**
 * Returns whether only the user's own devices can read a group, and the group carries no chat.
 * @param {History} history
 * @param {GroupInfo} info
 */
export function isOwnGroup(history, info) {
  const { status, isDirect, members, links } = info;
  return status === "active" && !isDirect && members.length === 1 && !links.length && !history.chatOf(info);
}

/**
 * Makes this device send its state, without saving. With `isAsking`, the others send theirs too.
 * @param {History} history
 */
export function scheduleSharing({ account }, isAsking = false) {
  account.dueSharing = { isAsking: isAsking || Boolean(account.dueSharing?.isAsking) };
}

/**
 * Returns the group of the user's devices, and creates it if necessary.
 * @param {History} history
 * @param {Session} session
 * @returns {Promise<Group>}
 */
async function openOwnGroup(history, { groups }) {
  /** @type {GroupInfo[]} */
  const infos = await groups.list();
  const info = infos.find((info) => info.id === history.account.ownGroup && isOwnGroup(history, info));
  // A review looks for members that a thief has added, and this group has none.
  if (info?.needsReview) await info.group.confirm(info.roster);
  const group = info?.group ?? (await groups.create([]));
  history.account.ownGroup = group.id;
  return group;
}

/**
 * Sends the state that is due, if the user has other devices.
 * @param {History} history
 * @param {Session} session
 */
export async function shareState(history, session) {
  const { account, names } = history;
  await session.connected();
  const due = account.dueSharing;
  if ((await session.groups.devices()).length > 1) {
    const group = await openOwnGroup(history, session);
    await session.flush(group);
    const blocks = ownBlocks(history).map((block) => ({ ...block, name: names.get(block.user) }));
    const state = { type: "device", label: describeDevice(), addedAt: account.addedAt };
    do {
      const part = { blocks: blocks.splice(0, BLOCKS_PER_MESSAGE), isAsking: due.isAsking && !blocks.length };
      await group.send(encodeControl({ ...state, ...part }), { silent: true });
    } while (blocks.length);
  }
  // A change during the send must cause another one.
  if (account.dueSharing === due) account.dueSharing = null;
  else if (due.isAsking) account.dueSharing.isAsking = false;
  await history.save();
}

/**
 * Applies the state of another device of the user, without saving. Returns the new decisions.
 * @param {History} history
 * @param {{ group: { id: string }, device: string }} origin
 * @param {{ label?: string, addedAt?: number, blocks?: unknown, isAsking?: boolean }} state
 * @returns {Decision[]}
 */
export function receiveState(history, { group, device }, state) {
  history.account.ownGroup = group.id;
  rememberDevice(history, device, state);
  if (state.isAsking) scheduleSharing(history);
  return mergeBlocks(history, state.blocks, device);
}
