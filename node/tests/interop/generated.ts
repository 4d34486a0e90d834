// A client built from openapi-fetch and the types that openapi-typescript generates from a node's
// OpenAPI document. generated.js generates the types, then type-checks and runs this file.
import createClient from "openapi-fetch";
import type { paths } from "./heliograph";

const url = process.argv[2]!.replace(/\/$/, "");

/** Returns the header that every request needs. */
const now = () => ({ "X-MOSA-Timestamp": Math.floor(Date.now() / 1000) });

/** Registers a device and returns a client for it. */
async function newClient(name: string) {
  const client = createClient<paths>({ baseUrl: url });
  const key = Buffer.from(crypto.getRandomValues(new Uint8Array(32))).toString("base64");
  const { data, error } = await client.POST("/api/v1/auth/register", {
    params: { header: now() },
    body: { device_id: name, public_key: key },
  });
  if (!data) throw new Error(error.detail);
  const authorization = `Bearer ${data.api_key}`;
  client.use({ onRequest: ({ request }) => request.headers.set("authorization", authorization) });
  return client;
}

async function main() {
  const [eve, dan] = [await newClient("eve"), await newClient("dan")];
  const content = Buffer.from("sealed").toString("base64");
  const sent = await eve.POST("/api/v1/messages/send", {
    params: { header: now() },
    body: { recipient_id: "dan", message_id: "1", content },
  });
  if (sent.data?.status !== "queued") throw new Error(sent.error?.detail);
  const receive = async (client: typeof dan) =>
    client.GET("/api/v1/messages/receive/{userId}", {
      params: { path: { userId: "dan" }, header: now() },
    });
  const [got] = (await receive(dan)).data ?? [];
  if (got?.type !== "message" || got.content !== content) throw new Error(JSON.stringify(got));
  const acknowledgement = await dan.POST("/api/v1/messages/acknowledge", {
    params: { header: now() },
    body: { message_ids: [got.message_id] },
  });
  if (acknowledgement.data?.acknowledged !== 1) throw new Error(acknowledgement.error?.detail);
  if ((await receive(dan)).data?.length !== 0) throw new Error("the acknowledged message is still pending");
  const rejected = await receive(eve);
  if (rejected.error?.code !== "forbidden") throw new Error(JSON.stringify(rejected.data));
  console.log("passed");
}

main();
