// Consumes points of rate-limiter-flexible. With `count`, it prints their total.

import Redis from "ioredis";
import { RateLimiterRedis, RateLimiterRes } from "rate-limiter-flexible";
import { LIMIT, URL, numbers, record } from "./ledger.mjs";

const storeClient = new Redis(URL);
const limiter = (keyPrefix, points) => new RateLimiterRedis({ storeClient, keyPrefix, points, duration: 3_600 });
const [total, users] = [limiter("total", 100_000), limiter("users", LIMIT)];

if (process.argv[2] === "count") {
  console.log((await total.get("all")).consumedPoints);
} else {
  for await (const number of numbers()) {
    const user = Math.floor(number / 4);
    await total.consume("all");
    try {
      await users.consume(user);
      record("allowed", user);
    } catch (refusal) {
      if (!(refusal instanceof RateLimiterRes)) throw refusal;
    }
  }
}
storeClient.disconnect();
