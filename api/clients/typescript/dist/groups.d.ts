import { type Bytes } from "./bytes.js";
import { type OnProgress } from "./files.js";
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
/** All groups of one device, and the other devices of its user. Concurrent calls are queued. */
export declare class Groups {
    #private;
    /** Apps call `Client.openGroups` instead. */
    constructor(driver: GroupDriver);
    /** The id of this device's user. It changes when `joinUser` has taken effect. */
    get user(): string;
    /** The contact link of this device's user, with which others add the user to groups. */
    get contact(): string;
    /** Creates a group with these contacts, and with all devices of this device's user. */
    create(users: readonly string[], { name }?: {
        name?: string;
    }): Promise<Group>;
    /** Returns the handle of a group. Its methods throw `group_not_found` if the id is unknown. */
    get(id: string): Group;
    /** Returns the groups and invitations, as this device last saw them. */
    list(): Promise<GroupInfo[]>;
    /** Returns the user's devices, starting with this one. Only active devices are in groups. */
    devices(): Promise<{
        id: string;
        isActive: boolean;
    }[]>;
    /** Makes this new device a device of the user with this link, who must also call `addDevice`. */
    joinUser(userLink: string): Promise<void>;
    /** Adds the device with this link to the user and its groups. It must also call `joinUser`. */
    addDevice(deviceLink: string): Promise<void>;
    /** Permanently removes another device of this device's user from the user and all its groups. */
    removeDevice(deviceId: string): Promise<void>;
    /** Reads all groups and sends unsent messages. A running `messages()` loop does this itself. */
    sync(): Promise<void>;
    /** Unlocks the store. Calls that are still in progress fail with `closed`. */
    close(): Promise<void>;
}
/** The handle of one group. */
export declare class Group {
    #private;
    readonly id: string;
    /** Apps call `Groups.create` or `Groups.get` instead. */
    constructor(driver: GroupDriver, id: string);
    /**
     * Sends a message of at most 40 KiB. Returns its id when the relay has accepted it.
     *
     * After a retryable error, the message stays in the store and is sent later. To wait for that,
     * call this method again with `{ id: error.id }`.
     */
    send(content: string | Uint8Array, options?: GroupSendOptions): Promise<string>;
    /**
     * Encrypts and uploads a file once for all members. Returns the id of its message.
     *
     * After a retryable error, send the file again with `{ id: error.id }`. Members get it once.
     */
    sendFile(content: Blob, options?: GroupSendFileOptions): Promise<string>;
    /** Adds contacts with all their devices. Either all users are added or none. */
    add(users: readonly string[]): Promise<GroupInfo>;
    /** Removes users. Their devices cannot read anything that is sent afterward. */
    remove(users: readonly string[]): Promise<GroupInfo>;
    /** Leaves the group with all devices of this device's user. */
    leave(): Promise<void>;
    /** Replaces this device's keys now. Active groups do this once a week by themselves. */
    updateKeys(): Promise<GroupInfo>;
    /** Returns the group as this device last saw it, without a request. */
    info(): Promise<GroupInfo>;
}
/** Passes a file's content to `write`. The content is authentic only when this function returns. */
export declare function streamGroupFile(driver: GroupDriver, { group, file }: {
    group: {
        id: string;
    };
    file: SharedFile;
}, write: (bytes: Bytes) => void | Promise<void>, onProgress?: OnProgress): Promise<void>;
