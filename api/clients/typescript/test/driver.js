// The driver of the conformance suite. Its protocol is in ../../conformance/README.md.

import { existsSync, openAsBlob, readFileSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { createInterface } from "node:readline";

import { Client, createUploadId } from "heliograph-client";
import { FileStore, saveFile } from "heliograph-client/node";

const write = (object) => console.log(JSON.stringify(object));
const onProgress = (done, total) => write({ event: "progress", done, total });
const received = new Map();
let client, directory;

function report(message) {
  const { type, id, sender, reason, bytes, link, name, size, sentAt } = message;
  received.set(id, message);
  const data = bytes && Buffer.from(bytes).toString("base64");
  const details = { reason, data, link, name, size, sent_at_ms: sentAt?.getTime() };
  write({ event: type, message_id: id, sender, ...details });
}

async function listen() {
  for await (const message of client.messages()) report(message);
}

const operations = {
  async connect({ urls, device_id, store, heartbeat_seconds }) {
    directory = store;
    const options = { heartbeatMs: heartbeat_seconds && 1000 * heartbeat_seconds };
    client = await Client.connect(
      urls,
      device_id,
      new FileStore(join(store, "device.key")),
      options,
    );
    return { contact: client.contact };
  },
  async add_contact({ link }) {
    await client.addContact(link);
  },
  async send({ to, data, message_id: id }) {
    return { message_id: await client.send(to, Buffer.from(data, "base64"), { id }) };
  },
  listen() {
    listen().catch(({ message }) => write({ event: "stream_error", message }));
  },
  ack: ({ message_id }) => received.get(message_id).ack(),
  accept: async ({ message_id }) => report(await received.get(message_id).accept()),
  block: ({ message_id }) => received.get(message_id).block(),
  async send_file({ to, path, upload_id }) {
    const idFile = join(directory, `${encodeURIComponent(upload_id)}.upload`);
    if (!existsSync(idFile)) writeFileSync(idFile, createUploadId());
    const options = { name: basename(path), uploadId: readFileSync(idFile, "utf8"), onProgress };
    return { file_id: await client.sendFile(to, await openAsBlob(path), options) };
  },
  async download_file({ message_id, path }) {
    const { name } = await saveFile(client, received.get(message_id), path, { onProgress });
    return { name };
  },
  close: () => client.close(),
};

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  try {
    write({ result: (await operations[request.op](request)) ?? {} });
  } catch (error) {
    write({ error: { code: error.code ?? "", message: error.message } });
  }
  if (request.op === "close") break;
}
// The process must now end by itself, which shows that a closed client leaves nothing running.
await client?.close();
process.stdin.destroy();
