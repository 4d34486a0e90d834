// Runs an S3-compatible server for backup tests and prints its URL. Exits when stdin closes.
//
// Usage: node s3_server.js DATA_DIR
const S3rver = require("s3rver");

const options = {
  address: "127.0.0.1",
  port: 0,
  silent: true,
  directory: process.argv[2],
  configureBuckets: [{ name: "backups" }],
};
new S3rver(options).run().then(({ port }) => console.log(`http://127.0.0.1:${port}`));
process.stdin.resume().on("end", () => process.exit(0));
