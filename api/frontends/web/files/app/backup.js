// The name, contacts and chats that a user's new device gets from the user's other devices.

import { mergeBlocks, ownBlocks } from "./blocks.js";
import { describeDevice, rememberDevice } from "./devices.js";
import { cleanName, isUserId, parseObject } from "./formats.js";
import { directChatId, groupChatId } from "./history.js";

// The limit of the SDK. It is enough for about 250 chats.
const MAX_BACKUP_BYTES = 24 * 1024;
const STATUSES = ["active", "blocked"];

const encoder = new TextEncoder();

// Returns the backup as JSON. If it would be too large, the names of group members and then the
// newest chats are left out. The contacts, groups and blocks from other devices may be a thief's,
// so they are saved as unconfirmed.
export function encodeBackup(history) {
  const { account, chats, names } = history;
  const backup = { name: account.name, device: describeDevice(), addedAt: account.addedAt, ownGroup: account.ownGroup };
  Object.assign(backup, { blocks: [], chats: [], unconfirmed: [], members: [] });
  let size = encoder.encode(JSON.stringify(backup)).length;
  const add = (list, entry) =>
    (size += encoder.encode(`${JSON.stringify(entry)},`).length) <= MAX_BACKUP_BYTES && list.push(entry);
  for (const block of ownBlocks(history)) add(backup.blocks, block);
  const kept = [...chats.values()].filter(({ source, status }) => !source && STATUSES.includes(status));
  for (const { user, group, name, status, isRenamed } of kept) {
    add(backup.chats, { user, group, name: user ? names.get(user) : name, status, isRenamed });
  }
  const unconfirmed = [...chats.values()].filter(({ source }) => source);
  for (const { user, group, name } of unconfirmed) {
    add(backup.unconfirmed, { user, group, name: user ? names.get(user) : name });
  }
  const members = new Set([...kept, ...unconfirmed].flatMap(({ members }) => members ?? []));
  for (const { user } of kept) members.delete(user);
  for (const user of members) if (names.has(user)) add(backup.members, { user, name: names.get(user) });
  return JSON.stringify(backup);
}

// Adds a backup to the history, without saving. `infos` are the groups that this device has joined.
// The backup may come from another app or from a stolen device, so every field is checked.
export function restoreBackup(history, { device, data }, infos) {
  const backup = parseObject(new TextDecoder().decode(data));
  history.account.name ||= cleanName(backup.name);
  rememberDevice(history, device, { label: backup.device, addedAt: backup.addedAt });
  if (infos.some(({ id }) => id === backup.ownGroup)) history.account.ownGroup = backup.ownGroup;
  mergeBlocks(history, backup.blocks, device);
  const entriesOf = (list) => (Array.isArray(list) ? list : []);
  for (const entry of entriesOf(backup.members)) {
    const name = cleanName(entry?.name);
    if (name && isUserId(entry.user) && !history.directChat(entry.user)) history.names.set(entry.user, name);
  }
  const unconfirmed = entriesOf(backup.unconfirmed).map((entry) => ({
    user: entry?.user,
    group: entry?.group,
    name: entry?.name,
    status: "request",
  }));
  for (const entry of [...entriesOf(backup.chats), ...unconfirmed]) {
    const { user, group, status } = entry ?? {};
    const name = cleanName(entry?.name);
    const info = infos.find((info) => info.id === group && info.status === "active" && !info.isDirect);
    if (info && history.chatOf(info)?.status !== "active") {
      const chat = history.ensureChat(groupChatId(group), { group, name });
      Object.assign(chat, { status: status === "active" ? "active" : "request", source: device });
      history.updateChat(chat, info);
    }
    if (!isUserId(user) || user === history.account.user || ![...STATUSES, "request"].includes(status)) continue;
    // A backup from an earlier release has a block only in its chats.
    if (status === "blocked") mergeBlocks(history, [{ user, isBlocked: true, at: 0 }], device);
    // The status and the name come from one backup: the first that is confirmed, or the one with the
    // latest block.
    const [block, current] = [history.blocks.get(user), history.directChat(user)?.status ?? "request"];
    if (status === "blocked" ? !block.isBlocked || block.source !== device : current !== "request") continue;
    const chat = history.ensureChat(directChatId(user), { user });
    Object.assign(chat, { status, source: device, isRenamed: entry.isRenamed ? true : undefined });
    if (name) history.names.set(user, name);
    else history.names.delete(user);
    const direct = infos.find((info) => info.status === "active" && history.peerOf(info)?.user === user);
    if (direct) history.updateChat(chat, direct);
  }
}
