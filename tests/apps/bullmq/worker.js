import { Worker } from "bullmq";
import { connection } from "./connection.js";

new Worker("squares", async (job) => job.data.number ** 2, { connection });
