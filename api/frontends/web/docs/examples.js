// The values with which the API reference prefills its requests.
//
// A prefilled request must succeed as given, so only the operations in this file have one. The
// others need a value that only the reader has, such as a signature or the id of a node to remove,
// and start empty. Ids are random, so that they take no id from a tutorial or from another reader.

/**
 * @typedef {{ name: string, example?: unknown, schema?: { example?: unknown } }} Parameter
 * @typedef {{ description?: string, content: Record<string, { example?: unknown }> }} RequestBody
 * @typedef {{ operationId: string, parameters?: Parameter[], requestBody?: RequestBody }} Operation
 * @typedef {{ parameters?: Record<string, string>, body?: unknown }} Example
 */

/** The example of a request body that starts empty. */
export const EMPTY_BODY = "";
const EMPTY_BODY_NOTE = "This request needs values that only you have. The tab **Schema** lists its fields.";

/** @param {number} bytes */
const randomHex = (bytes) =>
  Array.from(crypto.getRandomValues(new Uint8Array(bytes)), (byte) => byte.toString(16).padStart(2, "0")).join("");

const name = `example-${randomHex(4)}`;
const [device, contact] = [name, `${name}-contact`];
const radio = `!7${randomHex(4).slice(1)}`;
// "hello" in Base64.
const content = "aGVsbG8=";
// Valid Ed25519 and X25519 public keys, which the examples never prove to own.
const signingKey = "I48nlUrTy6s217GbnEEUVCAeUycd1RH9cV9uwcd7o04=";
const radioKey = "7vUf9cWqZJKavRgeIFZQrvMNdxiRzrmuI/EF8IfyyRs=";

/**
 * The example of each operation, by its id.
 * @type {Record<string, Example>}
 */
const EXAMPLES = {
  // The device sends to itself, so one API key is enough.
  register: { body: { device_id: device, public_key: randomHex(32) } },
  get_challenge: { parameters: { device_id: device } },
  send_message: { body: { recipient_id: device, message_id: "message-1", content } },
  receive_messages: { parameters: { userId: device } },
  acknowledge_messages: { body: { message_ids: ["message-1"] } },
  send_file: { body: { recipient_id: device, message_id: "file-1", file_name: "hello.txt", file_data: content } },
  send_chunk: {
    body: { recipient_id: device, message_id: "file-2", total_chunks: 1, chunk_index: 1, chunk_data: content },
  },
  set_policy: { body: { accept: "everybody" } },
  get_contact: { parameters: { device_id: contact } },
  set_contact: { parameters: { device_id: contact }, body: { state: "approved" } },
  forget_contact: { parameters: { device_id: contact } },
  revoke_key: { body: { scope: "key" } },

  mesh_challenge: { parameters: { public_key: signingKey } },
  set_mesh_node: { body: { name: "Example", public_key: radioKey } },
  draw_packet_ids: { body: { count: 3 } },
  block_radio: { body: { node_id: radio } },
  unblock_radio: { parameters: { node_id: radio } },

  // None of these disturbs a cluster that is in use.
  applyDesiredState: { body: { desired: { settings: { files: true } }, dry_run: true } },
  createToken: { body: { name, role: "viewer", ttl_seconds: 3600 } },
  create_invitation: { body: { devices: 1, seconds: 3600, note: name } },
  setDeviceQuota: { body: { device, quota: {} } },
  retryDeadLetters: { parameters: { message: "all" } },
};

/**
 * Replaces the values that Swagger UI would take from the schemas of an operation.
 * @param {Operation} operation
 */
export function prefill({ operationId, parameters = [], requestBody }) {
  const example = EXAMPLES[operationId];
  for (const parameter of parameters) {
    parameter.example = example?.parameters?.[parameter.name] ?? "";
  }
  if (!requestBody) return;
  for (const mediaType of Object.values(requestBody.content)) mediaType.example = example?.body ?? EMPTY_BODY;
  if (!example?.body) requestBody.description = `${requestBody.description ?? ""}\n\n${EMPTY_BODY_NOTE}`;
}
