// Submits BullMQ jobs, and prints how many completed. With `work`, it runs them.

import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";
import { URL, numbers, payload, perform } from "./ledger.mjs";

const sentinels = process.env.SENTINELS?.split(" ").map((host) => ({ host, port: 6379 }));
const discovery = sentinels && { sentinels, name: "mymaster", sentinelPassword: process.env.REDIS_PASSWORD };
const connection = new Redis(URL, { maxRetriesPerRequest: null, ...discovery });

if (process.argv[2] === "work") {
  // A job whose delivery is lost with a connection is retried when its lock has expired.
  const options = { connection, concurrency: 4, lockDuration: 15_000, stalledInterval: 2_000 };
  new Worker("jobs", (job) => perform(...job.data), options).on("error", console.error);
} else {
  const queue = new Queue("jobs", { connection });
  for await (const number of numbers()) {
    const delay = number % 5 === 4 ? 1_000 : 0;
    await queue.add("job", [number, payload(number)], { delay, priority: number % 4, attempts: 2, backoff: 200 });
  }
  while (await queue.getJobCountByTypes("active", "delayed", "prioritized", "waiting")) await setTimeout(100);
  console.log(await queue.getCompletedCount());
  await queue.close();
  connection.disconnect();
}
