// The users that this device's user has blocked. A block or its end can come from any device of the
// user, and the latest decision holds. A device passes on only its own decisions, so the removal of
// a stolen device ends the decisions of its thief.

import { cleanName, isUserId } from "./formats.js";
import { directChatId } from "./history.js";

/** @import { History } from "./history.js" */
/** @typedef {{ user: string, isBlocked: boolean, at: number, name?: string }} Decision */

// No clock is further ahead than this. A later time would keep the user from overruling a decision.
const MAX_CLOCK_LEAD_MS = 24 * 60 * 60_000;

/**
 * Records that the user has blocked or unblocked `user` on this device, without saving.
 * @param {History} history
 * @param {string} user
 * @param {boolean} isBlocked
 * @param {number} now
 */
export function recordBlock({ blocks }, user, isBlocked, now) {
  blocks.set(user, { isBlocked, at: Math.max(now, (blocks.get(user)?.at ?? 0) + 1) });
}

/**
 * Makes the decisions that came from `device` this device's own, without saving.
 * @param {History} history
 * @param {string} device
 */
export function adoptBlocks(history, device) {
  for (const [user, { isBlocked, source }] of history.blocks)
    if (source === device) recordBlock(history, user, isBlocked, 0);
}

/**
 * Returns the decisions that were made on this device.
 * @param {History} history
 * @returns {Decision[]}
 */
export function ownBlocks({ blocks }) {
  return [...blocks].flatMap(([user, { isBlocked, at, source }]) => (source ? [] : { user, isBlocked, at }));
}

/**
 * Applies the decisions of another device of the user, without saving. Returns those that were new.
 * The device may be stolen, so every field is checked.
 * @param {History} history
 * @param {unknown} entries
 * @param {string} device
 * @returns {Decision[]}
 */
export function mergeBlocks(history, entries, device) {
  return (Array.isArray(entries) ? entries : []).flatMap((entry) => {
    const { user, isBlocked, name } = entry ?? {};
    const isValid = isUserId(user) && typeof isBlocked === "boolean" && Number.isFinite(entry.at);
    if (!isValid || user === history.account.user) return [];
    const at = Math.min(entry.at, Date.now() + MAX_CLOCK_LEAD_MS);
    if (at <= (history.blocks.get(user)?.at ?? -1)) return [];
    history.blocks.set(user, { isBlocked, at, source: device });
    if (isBlocked || history.directChat(user)?.status === "blocked") {
      const chat = history.ensureChat(directChatId(user), { user });
      history.decide(chat, isBlocked ? "blocked" : "active");
      chat.source = device;
      if (!history.names.has(user) && cleanName(name)) history.names.set(user, cleanName(name));
    }
    return { user, isBlocked, at };
  });
}
