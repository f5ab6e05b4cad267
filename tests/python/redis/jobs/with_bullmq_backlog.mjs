// Removes a backlog of BullMQ jobs with `drain` or `removeOnComplete`, and prints what remains.

import assert from "node:assert";
import { once } from "node:events";
import { Queue, Worker } from "bullmq";
import Redis from "ioredis";
import { URL } from "./ledger.mjs";

const [BACKLOG, BATCH] = [50_000, 1_000];
const connection = new Redis(URL, { maxRetriesPerRequest: null });
const queue = new Queue("jobs", { connection });
const drains = process.argv[2] === "drain";

// Writes the backlog directly, because adding and running its jobs would take most of the test's time.
for (let start = 0; start < BACKLOG; start += BATCH) {
  const ids = Array.from({ length: BATCH }, (_, index) => `old-${start + index}`);
  const pipeline = connection.pipeline();
  for (const id of ids) pipeline.hset(`bull:jobs:${id}`, { name: "job", data: "{}", opts: "{}" });
  if (drains) pipeline.lpush("bull:jobs:wait", ids);
  else pipeline.zadd("bull:jobs:completed", ...ids.flatMap((id) => [start, id]));
  for (const [error] of await pipeline.exec()) if (error) throw error;
}
assert.equal(await queue.getJobCountByTypes("waiting", "completed"), BACKLOG);

if (drains) {
  await queue.drain();
} else {
  await queue.add("job", 0, { jobId: "new-0", removeOnComplete: { count: 1_000 } });
  const worker = new Worker("jobs", async () => {}, { connection });
  await once(worker, "completed");
  await worker.close();
}
const stored = (await connection.keys("bull:jobs:*[0-9]")).length;
console.log(JSON.stringify({ ...(await queue.getJobCounts("waiting", "failed", "completed")), stored }));
await queue.close();
connection.disconnect();
