import { createServer } from "node:http";
import { Queue, QueueEvents } from "bullmq";
import { connection } from "./connection.js";

const queue = new Queue("squares", { connection });
const events = new QueueEvents("squares", { connection });
await events.waitUntilReady();

createServer(async (request, response) => {
  const match = /^\/square\/(\d+)$/.exec(request.url);
  if (!match) return response.end("Try /square/12\n");
  try {
    const job = await queue.add("square", { number: Number(match[1]) });
    response.end(`Job ${job.id}: ${await job.waitUntilFinished(events, 20000)}\n`);
  } catch (error) {
    response.writeHead(503).end(`${error.message}\n`);
  }
}).listen(Number(process.env.PORT));
