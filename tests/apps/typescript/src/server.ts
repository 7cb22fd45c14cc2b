import { createServer } from "node:http";

const count: Map<string, number> = new Map();

createServer((request, response) => {
  const path = request.url ?? "/";
  count.set(path, (count.get(path) ?? 0) + 1);
  response.end(`Typed: ${path}\n`);
}).listen(process.env.PORT);
