// The name, contacts and chats that a user's new device gets from the user's other devices.

import { cleanName, isUserId, parseObject } from "./formats.js";
import { directChatId, groupChatId } from "./history.js";

// The limit of the SDK. It is enough for about 250 chats.
const MAX_BACKUP_BYTES = 24 * 1024;
const STATUSES = ["active", "blocked"];

const encoder = new TextEncoder();

// Returns the backup as JSON. The newest chats are left out if it would be too large.
export function encodeBackup({ account, chats, names }) {
  const backup = { name: account.name, chats: [] };
  let size = encoder.encode(JSON.stringify(backup)).length;
  for (const { user, group, name, status, isRenamed } of chats.values()) {
    if (!STATUSES.includes(status)) continue;
    const entry = { user, group, name: user ? names.get(user) : name, status, isRenamed };
    size += encoder.encode(`${JSON.stringify(entry)},`).length;
    if (size > MAX_BACKUP_BYTES) break;
    backup.chats.push(entry);
  }
  return JSON.stringify(backup);
}

// Adds a backup to the history, without saving. `infos` are the groups that this device has joined.
// The backup may come from another app or from a stolen device, so every field is checked.
export function restoreBackup(history, bytes, infos) {
  const backup = parseObject(new TextDecoder().decode(bytes));
  history.account.name ||= cleanName(backup.name);
  for (const entry of Array.isArray(backup.chats) ? backup.chats : []) {
    const { user, group, status } = entry ?? {};
    const name = cleanName(entry?.name);
    const info = infos.find((info) => info.id === group && info.status === "active" && !info.isDirect);
    if (info) history.updateChat(history.ensureChat(groupChatId(group), { group, name, status: "active" }), info);
    if (!isUserId(user) || user === history.account.user || !STATUSES.includes(status)) continue;
    const chat = history.ensureChat(directChatId(user), { user, status });
    if (entry.isRenamed) chat.isRenamed = true;
    if (status === "blocked") chat.status = status;
    if (name && !history.names.has(user)) history.names.set(user, name);
  }
}
