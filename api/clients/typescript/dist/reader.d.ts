import { type Bytes } from "./bytes.js";
import type { Frame } from "./connection.js";
import { type Contact } from "./contact.js";
import { type Identity, type Kind } from "./identity.js";
import { type Inbox, type Message, type Position } from "./messages.js";
import type { Relay } from "./relay.js";
import type { KeyStore } from "./store.js";
/** The parts of a client that reading needs. */
export interface ReaderContext {
    identity: Identity;
    ownContact: Contact;
    store: KeyStore;
    relay: Relay;
    addContact(link: string): Promise<unknown>;
    blockContact(deviceId: string): Promise<void>;
}
/** Decrypts an envelope with the keys in its header, which must match a saved contact's keys. */
export declare function openEnvelope({ identity, ownContact, store }: ReaderContext, kind: Kind, deviceId: string, id: string, base64: string | undefined): Promise<{
    time: Bytes;
    sentAt: Date;
    content: Bytes;
    envelope: Bytes;
    from: {
        publicKey: Bytes;
        signingKey: Bytes;
        deviceId: string;
        relayUrl: string;
    };
    isContact: boolean;
}>;
/** The state of one stream of messages. */
export declare class Reader {
    #private;
    constructor(context: ReaderContext, inbox: Inbox);
    /** Returns the message for the app, or `undefined` if the frame is dropped. */
    read(frame: Frame): Promise<Message | undefined>;
}
/** Acknowledges entries of the mailbox to the relay. */
export declare function deleteEntries(relay: Relay, inbox: Inbox, frames: Position[]): Promise<void>;
