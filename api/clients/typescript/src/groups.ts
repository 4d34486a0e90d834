// The groups of a device, as an app sees them. All protocol logic is in the MLS module.

import { type Bytes, fromBase64, toBase64, toBytes } from "./bytes.js";
import { HeliographError, rethrowWithId } from "./errors.js";
import { type OnProgress, checkBlob } from "./files.js";
import type { GroupDriver } from "./group-driver.js";

/** Options for `Client.openGroups`. */
export interface OpenGroupsOptions {
  /** A key of 32 bytes that encrypts the store. A store always needs its original key. */
  storeKey?: Uint8Array;
}

/** Options for {@link Group.send}. */
export interface GroupSendOptions {
  /** The message id. Members get a repeated message only once. The default is random. */
  id?: string;
}

/** Options for {@link Group.sendFile}. */
export interface GroupSendFileOptions extends GroupSendOptions {
  /** The name that the members see. The default is the name of the `File`. */
  name?: string;
  onProgress?: OnProgress;
}

/** A user in a group. */
export interface GroupMember {
  user: string;
  /** The user's contact link. */
  link: string;
  /** The ids of the user's devices in the group. */
  devices: string[];
  /**
   * The key matches a saved link (`contact`), or only another member vouches for it (`introduced`),
   * or it differs from the saved link (`conflict`), in which case this device sends nothing.
   */
  trust: "contact" | "introduced" | "conflict";
}

/** A group as this device last saw it. */
export interface GroupInfo {
  group: Group;
  id: string;
  /** The name that the creator chose. It is known only after an invitation is accepted. */
  name: string | null;
  status: "active" | "invited" | "removed";
  /** The users, including this device's own user, ordered by id. */
  members: GroupMember[];
  /** The relay's number for the current epoch. */
  epoch: number;
  /** Members with the same epoch and different authenticators are in a forked group. */
  authenticator: string | null;
  /** The ids of this device's messages that the relay has not accepted yet. */
  unsent: string[];
}

/** The key and location of a file in a group. It can be saved as JSON, and must stay secret. */
export interface SharedFile {
  name: string;
  size: number;
  file_id: string;
}

interface UploadState {
  upload: unknown;
  next_length: number | null;
}

/** All groups of one device, and the other devices of its user. Concurrent calls are queued. */
export class Groups {
  #driver: GroupDriver;

  /** Apps call `Client.openGroups` instead. */
  constructor(driver: GroupDriver) {
    this.#driver = driver;
  }

  /** The id of this device's user. It changes when `joinUser` has taken effect. */
  get user(): string {
    return this.#driver.user.user;
  }

  /** The contact link of this device's user, with which others add the user to groups. */
  get contact(): string {
    return this.#driver.user.link;
  }

  /** Creates a group with these contacts, and with all devices of this device's user. */
  async create(users: readonly string[], { name }: { name?: string } = {}): Promise<Group> {
    // Another program can have added a contact to the key store.
    this.#driver.invalidateContacts();
    return this.get((await this.#driver.run<GroupInfo>({ op: "create", users, name })).id);
  }

  /** Returns the handle of a group. Its methods throw `group_not_found` if the id is unknown. */
  get(id: string): Group {
    return new Group(this.#driver, id);
  }

  /** Returns the groups and invitations, as this device last saw them. */
  async list(): Promise<GroupInfo[]> {
    const infos = await this.#driver.run<GroupInfo[]>({ op: "list" });
    return infos.map((info) => ({ ...info, group: this.get(info.id) }));
  }

  /** Returns the user's devices, starting with this one. Only active devices are in groups. */
  async devices(): Promise<{ id: string; isActive: boolean }[]> {
    const devices = await this.#driver.run<{ id: string; is_active: boolean }[]>({ op: "devices" });
    return devices.map(({ id, is_active }) => ({ id, isActive: is_active }));
  }

  /** Makes this new device a device of the user with this link, who must also call `addDevice`. */
  async joinUser(userLink: string): Promise<void> {
    await this.#driver.run({ op: "join_user", link: userLink });
  }

  /** Adds the device with this link to the user and its groups. It must also call `joinUser`. */
  async addDevice(deviceLink: string): Promise<void> {
    await this.#driver.run({ op: "add_device", link: deviceLink });
  }

  /** Permanently removes another device of this device's user from the user and all its groups. */
  async removeDevice(deviceId: string): Promise<void> {
    await this.#driver.run({ op: "remove_device", device_id: deviceId });
  }

  /** Reads all groups and sends unsent messages. A running `messages()` loop does this itself. */
  async sync(): Promise<void> {
    await this.#driver.run({ op: "sync" });
  }

  /** Unlocks the store. Calls that are still in progress fail with `closed`. */
  close(): Promise<void> {
    return this.#driver.close();
  }
}

/** The handle of one group. */
export class Group {
  readonly id: string;
  #driver: GroupDriver;

  /** Apps call `Groups.create` or `Groups.get` instead. */
  constructor(driver: GroupDriver, id: string) {
    this.id = id;
    this.#driver = driver;
  }

  /**
   * Sends a message of at most 40 KiB. Returns its id when the relay has accepted it.
   *
   * After a retryable error, the message stays in the store and is sent later. To wait for that,
   * call this method again with `{ id: error.id }`.
   */
  async send(content: string | Uint8Array, options: GroupSendOptions = {}): Promise<string> {
    const { id = crypto.randomUUID() } = options;
    await this.#run("send", { id, data: toBase64(toBytes(content)) }).catch(rethrowWithId(id));
    return id;
  }

  /**
   * Encrypts and uploads a file once for all members. Returns the id of its message.
   *
   * After a retryable error, send the file again with `{ id: error.id }`. Members get it once.
   */
  async sendFile(content: Blob, options: GroupSendFileOptions = {}): Promise<string> {
    checkBlob(content);
    const { id = crypto.randomUUID(), name = (content as File).name ?? "", onProgress } = options;
    const { size } = content;
    try {
      if ((await this.info()).status !== "active") {
        throw new HeliographError("not_a_member", "This device is not a member of the group.");
      }
      let state = await this.#driver.run<UploadState>({ op: "start_upload", name, size });
      for (let done = 0; state.next_length !== null; onProgress?.(done, size)) {
        const chunk = await content.slice(done, (done += state.next_length)).arrayBuffer();
        const data = toBase64(new Uint8Array(chunk));
        state = await this.#driver.run({ op: "upload_chunk", upload: state.upload, data });
      }
      await this.#run("send_file", { id, upload: state.upload });
      return id;
    } catch (error) {
      return rethrowWithId(id)(error);
    }
  }

  /** Adds contacts with all their devices. Either all users are added or none. */
  add(users: readonly string[]): Promise<GroupInfo> {
    this.#driver.invalidateContacts();
    return this.#runForInfo("add", { users });
  }

  /** Removes users. Their devices cannot read anything that is sent afterward. */
  remove(users: readonly string[]): Promise<GroupInfo> {
    return this.#runForInfo("remove", { users });
  }

  /** Leaves the group with all devices of this device's user. */
  async leave(): Promise<void> {
    await this.#run("leave");
  }

  /** Replaces this device's keys now. Active groups do this once a week by themselves. */
  updateKeys(): Promise<GroupInfo> {
    return this.#runForInfo("update_keys");
  }

  /** Returns the group as this device last saw it, without a request. */
  info(): Promise<GroupInfo> {
    return this.#runForInfo("info");
  }

  #run<T>(op: string, fields: object = {}): Promise<T> {
    return this.#driver.run({ op, group_id: this.id, ...fields });
  }

  async #runForInfo(op: string, fields?: object): Promise<GroupInfo> {
    return { ...(await this.#run<GroupInfo>(op, fields)), group: this };
  }
}

/** Passes a file's content to `write`. The content is authentic only when this function returns. */
export async function streamGroupFile(
  driver: GroupDriver,
  { group, file }: { group: { id: string }; file: SharedFile },
  write: (bytes: Bytes) => void | Promise<void>,
  onProgress?: OnProgress,
): Promise<void> {
  let state = { download: { group_id: group.id, file }, data: "", is_complete: false };
  for (let done = 0; !state.is_complete; onProgress?.(done, file.size)) {
    state = await driver.run({ op: "download_chunk", download: state.download });
    const bytes = fromBase64(state.data);
    await write(bytes);
    done += bytes.length;
  }
}
