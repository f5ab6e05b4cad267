// Increments a key for ever, and prints each reply.
const { createSentinel } = require("redis");
const { setTimeout } = require("node:timers/promises");

const [key, password] = [process.argv[2], process.env.REDIS_PASSWORD];
const sentinelRootNodes = process.env.SENTINELS.split(" ").map((host) => ({ host, port: 6379 }));
const name = process.env.MASTER_NAME ?? "mymaster";
const client = createSentinel({
  name, sentinelRootNodes, nodeClientOptions: { password, name: key }, sentinelClientOptions: { password },
});
const report = (error) => console.error(key, error.message);
client.on("error", report);

(async () => {
  await client.connect();
  for (;;) {
    await client.incr(key).then((count) => console.log(String(count)), report);
    await setTimeout(100);
  }
})();
