// Sends one group message, and prints it as another member. `.ci/sdks` passes the URL of a node.

import { Client } from "heliograph-client";
import { FileGroupStore, FileStore } from "heliograph-client/node";
import { loadMls } from "heliograph-mls";

async function connect(id) {
  const keyFile = `${id}/device.key`;
  const client = await Client.connect([process.argv[2]], id, new FileStore(keyFile));
  const groups = await client.openGroups(await loadMls(), new FileGroupStore(keyFile));
  await groups.link(await groups.generatePhrase());
  return [client, groups];
}

const [, cleoGroups] = await connect("cleo");
const [dan, danGroups] = await connect("dan");

const group = await cleoGroups.create([danGroups.user]);
await group.send("Hello, group!");
for await (const event of dan.messages()) {
  await (event.type === "group_invitation" ? event.accept() : event.ack());
  if (event.type === "group_message" && event.sender === cleoGroups.user) {
    console.log(`${event.device}: ${event.text}`);
    break;
  }
}
await cleoGroups.close();
await danGroups.close();
