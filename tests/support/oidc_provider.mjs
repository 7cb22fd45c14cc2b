// Serve oidc-provider with its development pages, which accept any name as the subject.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const [modules, port, pemFile, client] = process.argv.slice(2);
const { default: Provider } = await import(`${modules}/oidc-provider/lib/index.js`);
const provider = new Provider(`https://127.0.0.1:${port}`, {
  clients: [JSON.parse(client)],
  pkce: { required: () => true },
});
// The development pages load a web font from another server.
provider.use(async (context, next) => {
  await next();
  if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/g, "");
});
const pem = readFileSync(pemFile);
createServer({ key: pem, cert: pem }, provider.callback()).listen(port, "127.0.0.1", () => console.log("ready"));
