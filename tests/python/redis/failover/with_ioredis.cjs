// Increments a key for ever, and prints each reply.
const Redis = require("ioredis");
const { setTimeout } = require("node:timers/promises");

const [key, password] = [process.argv[2], process.env.REDIS_PASSWORD];
const sentinels = process.env.SENTINELS.split(" ").map((host) => ({ host, port: 6379 }));
const client = new Redis({
  sentinels, name: "mymaster", password, sentinelPassword: password, socketTimeout: 10000, connectionName: key,
});
const report = (error) => console.error(key, error.message);
client.on("error", report);

(async () => {
  for (;;) {
    await client.incr(key).then((count) => console.log(String(count)), report);
    await setTimeout(100);
  }
})();
