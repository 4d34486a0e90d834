// The groups of a device, as an app sees them. All protocol logic is in the MLS module.
import { fromBase64, toBase64, toBytes } from "./bytes.js";
import { HeliographError, rethrowWithId } from "./errors.js";
import { checkBlob } from "./files.js";
/** All groups of one device, and the other devices of its user. Concurrent calls are queued. */
export class Groups {
    #driver;
    /** Apps call `Client.openGroups` instead. */
    constructor(driver) {
        this.#driver = driver;
    }
    /** The id of this device's user. It changes when `joinUser` has taken effect. */
    get user() {
        return this.#driver.user.user;
    }
    /** The contact link of this device's user, with which others add the user to groups. */
    get contact() {
        return this.#driver.user.link;
    }
    /** Creates a group with these contacts, and with all devices of this device's user. */
    async create(users, { name } = {}) {
        // Another program can have added a contact to the key store.
        this.#driver.invalidateContacts();
        return this.get((await this.#driver.run({ op: "create", users, name })).id);
    }
    /** Returns the handle of a group. Its methods throw `group_not_found` if the id is unknown. */
    get(id) {
        return new Group(this.#driver, id);
    }
    /** Returns the groups and invitations, as this device last saw them. */
    async list() {
        const infos = await this.#driver.run({ op: "list" });
        return infos.map((info) => ({ ...info, group: this.get(info.id) }));
    }
    /** Returns the user's devices, starting with this one. Only active devices are in groups. */
    async devices() {
        const devices = await this.#driver.run({ op: "devices" });
        return devices.map(({ id, is_active }) => ({ id, isActive: is_active }));
    }
    /** Makes this new device a device of the user with this link, who must also call `addDevice`. */
    async joinUser(userLink) {
        await this.#driver.run({ op: "join_user", link: userLink });
    }
    /** Adds the device with this link to the user and its groups. It must also call `joinUser`. */
    async addDevice(deviceLink) {
        await this.#driver.run({ op: "add_device", link: deviceLink });
    }
    /** Permanently removes another device of this device's user from the user and all its groups. */
    async removeDevice(deviceId) {
        await this.#driver.run({ op: "remove_device", device_id: deviceId });
    }
    /** Reads all groups and sends unsent messages. A running `messages()` loop does this itself. */
    async sync() {
        await this.#driver.run({ op: "sync" });
    }
    /** Unlocks the store. Calls that are still in progress fail with `closed`. */
    close() {
        return this.#driver.close();
    }
}
/** The handle of one group. */
export class Group {
    id;
    #driver;
    /** Apps call `Groups.create` or `Groups.get` instead. */
    constructor(driver, id) {
        this.id = id;
        this.#driver = driver;
    }
    /**
     * Sends a message of at most 40 KiB. Returns its id when the relay has accepted it.
     *
     * After a retryable error, the message stays in the store and is sent later. To wait for that,
     * call this method again with `{ id: error.id }`.
     */
    async send(content, options = {}) {
        const { id = crypto.randomUUID() } = options;
        await this.#run("send", { id, data: toBase64(toBytes(content)) }).catch(rethrowWithId(id));
        return id;
    }
    /**
     * Encrypts and uploads a file once for all members. Returns the id of its message.
     *
     * After a retryable error, send the file again with `{ id: error.id }`. Members get it once.
     */
    async sendFile(content, options = {}) {
        checkBlob(content);
        const { id = crypto.randomUUID(), name = content.name ?? "", onProgress } = options;
        const { size } = content;
        try {
            if ((await this.info()).status !== "active") {
                throw new HeliographError("not_a_member", "This device is not a member of the group.");
            }
            let state = await this.#driver.run({ op: "start_upload", name, size });
            for (let done = 0; state.next_length !== null; onProgress?.(done, size)) {
                const chunk = await content.slice(done, (done += state.next_length)).arrayBuffer();
                const data = toBase64(new Uint8Array(chunk));
                state = await this.#driver.run({ op: "upload_chunk", upload: state.upload, data });
            }
            await this.#run("send_file", { id, upload: state.upload });
            return id;
        }
        catch (error) {
            return rethrowWithId(id)(error);
        }
    }
    /** Adds contacts with all their devices. Either all users are added or none. */
    add(users) {
        this.#driver.invalidateContacts();
        return this.#runForInfo("add", { users });
    }
    /** Removes users. Their devices cannot read anything that is sent afterward. */
    remove(users) {
        return this.#runForInfo("remove", { users });
    }
    /** Leaves the group with all devices of this device's user. */
    async leave() {
        await this.#run("leave");
    }
    /** Replaces this device's keys now. Active groups do this once a week by themselves. */
    updateKeys() {
        return this.#runForInfo("update_keys");
    }
    /** Returns the group as this device last saw it, without a request. */
    info() {
        return this.#runForInfo("info");
    }
    #run(op, fields = {}) {
        return this.#driver.run({ op, group_id: this.id, ...fields });
    }
    async #runForInfo(op, fields) {
        return { ...(await this.#run(op, fields)), group: this };
    }
}
/** Passes a file's content to `write`. The content is authentic only when this function returns. */
export async function streamGroupFile(driver, { group, file }, write, onProgress) {
    let state = { download: { group_id: group.id, file }, data: "", is_complete: false };
    for (let done = 0; !state.is_complete; onProgress?.(done, file.size)) {
        state = await driver.run({ op: "download_chunk", download: state.download });
        const bytes = fromBase64(state.data);
        await write(bytes);
        done += bytes.length;
    }
}
