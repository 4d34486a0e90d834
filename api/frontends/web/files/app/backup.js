// The name, contacts and chats that a user's new device gets from the user's other devices.

import { cleanName, isUserId, parseObject } from "./formats.js";
import { directChatId, groupChatId } from "./history.js";

// The limit of the SDK. It is enough for about 250 chats.
const MAX_BACKUP_BYTES = 24 * 1024;
const STATUSES = ["active", "blocked"];

const encoder = new TextEncoder();

// Returns the backup as JSON. The newest chats are left out if it would be too large. So are the
// contacts and blocks from other devices, which must not outlast the removal of those devices.
export function encodeBackup({ account, chats, names }) {
  const backup = { name: account.name, chats: [] };
  let size = encoder.encode(JSON.stringify(backup)).length;
  for (const { user, group, name, status, isRenamed, source } of chats.values()) {
    if (source || !STATUSES.includes(status)) continue;
    const entry = { user, group, name: user ? names.get(user) : name, status, isRenamed };
    size += encoder.encode(`${JSON.stringify(entry)},`).length;
    if (size > MAX_BACKUP_BYTES) break;
    backup.chats.push(entry);
  }
  return JSON.stringify(backup);
}

// Adds a backup to the history, without saving. `infos` are the groups that this device has joined.
// The backup may come from another app or from a stolen device, so every field is checked.
export function restoreBackup(history, { device, data }, infos) {
  const backup = parseObject(new TextDecoder().decode(data));
  history.account.name ||= cleanName(backup.name);
  for (const entry of Array.isArray(backup.chats) ? backup.chats : []) {
    const { user, group, status } = entry ?? {};
    const name = cleanName(entry?.name);
    const info = infos.find((info) => info.id === group && info.status === "active" && !info.isDirect);
    if (info) history.updateChat(history.ensureChat(groupChatId(group), { group, name, status: "active" }), info);
    if (!isUserId(user) || user === history.account.user || !STATUSES.includes(status)) continue;
    // The status and the name come from one backup: the first, unless a later one has a block.
    if (history.directChat(user) && status !== "blocked") continue;
    const chat = history.ensureChat(directChatId(user), { user });
    Object.assign(chat, { status, source: device, isRenamed: entry.isRenamed ? true : undefined });
    if (name) history.names.set(user, name);
    else history.names.delete(user);
  }
}
