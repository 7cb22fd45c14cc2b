import { Queue } from "bullmq";
import Redis from "ioredis";

const connection = new Redis(process.env.REDIS_URL);
for (const name of process.argv.slice(2)) await new Queue(name, { connection }).add("work", {});
process.exit();
