import { Worker } from "bullmq";
import Redis from "ioredis";
import { work } from "./work.js";

const connection = new Redis(process.env.REDIS_URL, { maxRetriesPerRequest: null });
const worker = new Worker(process.env.FLYNN_PROCESS_TYPE, work, { connection });
if (process.argv.includes("--close")) {
  // A second signal would find no handler, and end the process.
  process.once("SIGTERM", () => worker.close().then(() => process.exit()));
}
