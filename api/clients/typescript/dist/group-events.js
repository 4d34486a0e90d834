// The events that an app receives from its groups.
import { fromBase64, fromUtf8 } from "./bytes.js";
import { Group } from "./groups.js";
import { toDate } from "./identity.js";
export function toGroupEvent(driver, addContact, { type, group_id, seq, ...fields }) {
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
        return { type: "group_update", ...base, kind: type, ...fields };
    }
    const accept = async () => {
        // The module returns the link only once, and an earlier attempt can have failed to save it.
        await addContact((await driver.run({ op: "accept", group_id })) ?? link);
        await ack();
    };
    const decline = () => base.group.leave().then(ack);
    const block = () => driver.run({ op: "block", group_id }).then(ack);
    return { type: "group_invitation", ...base, sender, link, accept, decline, block };
}
