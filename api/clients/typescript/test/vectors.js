// Checks the formats against ../../conformance/vectors.json, in both Node.js and browsers.

import { fromBase64, toBase64 } from "../dist/bytes.js";
import { formatContact, parseContact } from "../dist/contact.js";
import { decryptFile, encryptFile } from "../dist/files.js";
import { decryptMessage, deriveIdentity, encryptMessage, sign } from "../dist/identity.js";
import { checkGatewayName } from "../dist/relay.js";

const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
const unhex = (text) => Uint8Array.from(text.match(/../g) ?? [], (pair) => parseInt(pair, 16));

function equal(actual, expected) {
  if (actual !== expected) throw new Error(`expected ${expected}, got ${actual}`);
}

/** Returns the code of the error that `action` throws. */
async function errorCode(action) {
  try {
    await action();
  } catch (error) {
    return error.code;
  }
  return "no error";
}

/** Returns the name and the check of each vector. */
export async function vectorChecks(vectors) {
  const [own, contact] = [{}, {}];
  for (const device of vectors.devices) {
    own[device.device_id] = await deriveIdentity(device.device_id, unhex(device.secret));
    contact[device.device_id] = parseContact(device.contact);
  }
  const decrypt = (v) =>
    decryptMessage(own[v.recipient], contact[v.sender], v.message_id, unhex(v.envelope));
  const read = async (recipient, sender, encrypted) => {
    let content = "";
    const write = (bytes) => void (content += hex(bytes));
    const info = await decryptFile(own[recipient], contact[sender], [encrypted].values(), write);
    return { ...info, content };
  };
  const rejectsFile = async (...file) => {
    const code = await errorCode(() => read(...file));
    if (code !== "not_encrypted") equal(code, "decryption_failed");
  };

  const checks = {
    devices({ device_id: deviceId, signing_public_key, contact }) {
      equal(hex(own[deviceId].signing.publicKey), signing_public_key);
      equal(formatContact({ deviceId, publicKey: own[deviceId].encryption.publicKey }), contact);
    },
    contacts(v) {
      equal(parseContact(v.link).deviceId, v.device_id);
      equal(hex(parseContact(v.link).publicKey), v.encryption_public_key);
    },
    async invalid_contacts(v) {
      equal(await errorCode(() => parseContact(v.link)), "invalid_contact");
    },
    async messages(v) {
      equal(hex(await decrypt(v)), v.plaintext);
      const inputs = [v.message_id, unhex(v.plaintext), unhex(v.ephemeral_ikm)];
      equal(hex(await encryptMessage(own[v.sender], contact[v.recipient], ...inputs)), v.envelope);
    },
    async invalid_messages(v) {
      equal(await errorCode(() => decrypt(v)), "decryption_failed");
    },
    async files(v) {
      const encrypted = fromBase64(v.encrypted_base64);
      const content = Uint8Array.from({ length: v.content_length }, (_, index) => index % 251);
      const decrypted = await read(v.recipient, v.sender, encrypted);
      equal(decrypted.content, hex(content));
      equal(decrypted.name, v.file_name);
      equal(decrypted.sentAt.getTime(), 1000 * v.encrypted_at);
      for (const length of v.invalid_prefix_lengths) {
        await rejectsFile(v.recipient, v.sender, encrypted.subarray(0, length));
      }
      const source = {
        content: new Blob([content]),
        name: v.file_name,
        uploadId: `${v.encrypted_at}.a`,
      };
      const file = await encryptFile(
        own[v.sender],
        contact[v.recipient],
        source,
        unhex(v.ephemeral_ikm),
      );
      equal(toBase64(await file.chunk(0)), v.encrypted_base64);
      equal(file.size, encrypted.length);
    },
    async invalid_files(v) {
      // The relay can announce any sender.
      for (const sender in contact)
        await rejectsFile(v.recipient, sender, fromBase64(v.encrypted_base64));
    },
    async signatures(v) {
      equal(hex(await sign(own[v.device_id], v.text)), v.signature);
    },
    async gateway_names(v) {
      const code = await errorCode(() => checkGatewayName(v.name, v.host));
      equal(code, v.accepted ? "no error" : "gateway_mismatch");
    },
  };
  return Object.entries(checks).flatMap(([list, check]) =>
    vectors[list].map((v) => [`${list}: ${v.name ?? v.device_id}`, () => check(v)]),
  );
}
