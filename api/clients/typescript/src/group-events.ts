// The events that an app receives from its groups.

import { type Bytes, fromBase64, fromUtf8 } from "./bytes.js";
import type { GroupDriver } from "./group-driver.js";
import { Group, type SharedFile } from "./groups.js";
import { toDate } from "./identity.js";

/** The properties of every event of a group. */
export interface BaseGroupEvent {
  group: Group;
  /** Deletes the event from the group store. Call this after the app has processed the event. */
  ack(): Promise<void>;
}

/** The authenticated origin of a message or file in a group. */
export interface GroupOrigin {
  /** The id that the sender chose. Together with `device`, it identifies a repeated message. */
  id: string;
  /** The sender's user id. */
  sender: string;
  /** The id of the sender's device. */
  device: string;
  /** The time of sending, by the sender's clock. */
  sentAt: Date;
}

/** A message that another device sent to a group. */
export interface GroupMessage extends BaseGroupEvent, GroupOrigin {
  type: "group_message";
  bytes: Bytes;
  /** The content, decoded as UTF-8. */
  readonly text: string;
}

/** A file that another device sent to a group. Pass it to `Client.downloadFile`. */
export interface GroupFile extends BaseGroupEvent, GroupOrigin {
  type: "group_file";
  /** The name that the sender chose. Never use this name as a path. */
  name: string;
  /** The size of the decrypted file in bytes. */
  size: number;
  file: SharedFile;
}

/**
 * An invitation from a user who is not a contact. Nothing proves that `link` belongs to the user
 * whom `sender` suggests. Call `accept`, `decline` or `block` instead of `ack`.
 */
export interface GroupInvitation extends BaseGroupEvent {
  type: "group_invitation";
  sender: string;
  /** The contact link that `accept()` saves. */
  link: string;
  /** Joins the group, saves the contact, and acknowledges the invitation. */
  accept(): Promise<void>;
  /** Leaves the group, and acknowledges the invitation. */
  decline(): Promise<void>;
  /** Declines, and makes the relay reject everything from the sender. */
  block(): Promise<void>;
}

/** The kinds of {@link GroupUpdate}, with their fields. The SDK reference describes them. */
export type GroupChange =
  | { kind: "joined" | "removed" | "gap" }
  | { kind: "members"; added: string[]; removed: string[] }
  | { kind: "name"; name: string }
  | { kind: "unreadable"; reason: string; device: string }
  | { kind: "send_failed"; reason: string; id: string };

/** A change of a group, or a problem in it. Check `kind` first. */
export type GroupUpdate = BaseGroupEvent & { type: "group_update" } & GroupChange;

export type GroupEvent = GroupMessage | GroupFile | GroupInvitation | GroupUpdate;

/** The fields of the module's events. Each event has only some. */
export interface ModuleEvent {
  type: string;
  group_id: string;
  seq: number;
  id: string;
  sender: string;
  device: string;
  sent_at_ms: number;
  data: string;
  file: SharedFile;
  link: string;
}

export function toGroupEvent(
  driver: GroupDriver,
  addContact: (link: string) => Promise<unknown>,
  { type, group_id, seq, ...fields }: ModuleEvent,
): GroupEvent {
  const ack = async () => {
    await driver.run({ op: "acknowledge", group_id, seqs: [seq] });
  };
  const base = { group: new Group(driver, group_id), ack };
  const { id, sender, device, file, link } = fields;
  const origin = { id, sender, device, sentAt: toDate(fields.sent_at_ms) };
  if (type === "message") {
    const bytes = fromBase64(fields.data);
    return {
      type: "group_message",
      ...base,
      ...origin,
      bytes,
      get text() {
        return fromUtf8(bytes);
      },
    };
  }
  if (type === "file") {
    return { type: "group_file", ...base, ...origin, name: file.name, size: file.size, file };
  }
  if (type !== "invitation") {
    return { type: "group_update", ...base, kind: type, ...fields } as GroupUpdate;
  }
  const accept = async () => {
    // The module returns the link only once, and an earlier attempt can have failed to save it.
    await addContact((await driver.run<string | null>({ op: "accept", group_id })) ?? link);
    await ack();
  };
  const decline = () => base.group.leave().then(ack);
  const block = () => driver.run({ op: "block", group_id }).then(ack);
  return { type: "group_invitation", ...base, sender, link, accept, decline, block };
}
