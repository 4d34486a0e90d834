// Runs an S3-compatible server with HTTPS for backup tests, and a server that issues credentials for
// workload identities. Prints both URLs on one line. Exits when stdin closes.
//
// Usage: node s3_server.js DATA_DIR CERTIFICATE_FILE KEY_FILE
const { once } = require("node:events");
const fs = require("node:fs");
const https = require("node:https");
const S3rver = require("s3rver");

const [directory, certificateFile, keyFile] = process.argv.slice(2);
const tls = { cert: fs.readFileSync(certificateFile), key: fs.readFileSync(keyFile) };
const IDENTITY_TOKEN = "service-account-token";
const keys = {
  AccessKeyId: "S3RVER",
  SecretAccessKey: "S3RVER",
  Expiration: "2100-01-01T00:00:00Z",
};

// Implements AssumeRoleWithWebIdentity and the endpoint for container credentials.
function issueCredentials(request, response) {
  const query = new URL(request.url, "https://localhost").searchParams;
  if (query.get("WebIdentityToken") === IDENTITY_TOKEN && query.get("RoleArn") === "backup") {
    const element = (name, content) => `<${name}>${content}</${name}>`;
    const fields = Object.entries({ ...keys, SessionToken: "session" });
    const credentials = element("Credentials", fields.map((field) => element(...field)).join(""));
    const result = element("AssumeRoleWithWebIdentityResult", credentials);
    response.end(element("AssumeRoleWithWebIdentityResponse", result));
  } else if (request.headers.authorization === IDENTITY_TOKEN) {
    response.end(JSON.stringify({ ...keys, Token: "session" }));
  } else {
    response.writeHead(403).end();
  }
}

async function main() {
  const options = { address: "127.0.0.1", port: 0, silent: true, directory, ...tls };
  const store = await new S3rver({ ...options, configureBuckets: [{ name: "backups" }] }).run();
  const issuer = https.createServer(tls, issueCredentials).listen(0, "127.0.0.1");
  await once(issuer, "listening");
  console.log(`https://127.0.0.1:${store.port} https://127.0.0.1:${issuer.address().port}`);
}

main();
process.stdin.resume().on("end", () => process.exit(0));
