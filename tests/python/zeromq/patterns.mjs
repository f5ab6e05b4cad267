// Request-reply, publish-subscribe and the store with zeromq.js. test_patterns.py runs this.
import assert from "node:assert/strict";
import { Dealer, Publisher, Push, Request, Subscriber } from "zeromq";

function connected(socket) {
  socket.linger = 0;
  socket.connect("tcp://127.0.0.1:5555");
  return socket;
}

async function ask(socket, ...frames) {
  await socket.send(frames);
  return (await socket.receive()).map(String);
}

const client = connected(new Request({ heartbeatInterval: 50 }));
assert.deepEqual(await ask(client, "math.sum", "[1, 2]"), ["OK", "3"]);
const [status, details] = await ask(client, "nobody.serves", "");
assert.deepEqual([status, JSON.parse(details).effect], ["ERROR", "none"]);
assert.equal((await ask(client, "zmesh.kv.set", "colour", "green"))[0], "OK");
assert.deepEqual(await ask(client, "zmesh.kv.get", "colour"), ["OK", "green"]);
assert.deepEqual(await ask(connected(new Dealer()), "7", "", "math.sum", "[4]"), ["7", "", "OK", "4"]);

for (const [name, Sender] of Object.entries({ Publisher, Push })) {
  const [sender, subscriber] = [connected(new Sender()), connected(new Subscriber())];
  subscriber.subscribe(`from.${name}`);
  const repeat = setInterval(() => sender.send([`from.${name}.1`, "hello"]), 20);
  assert.deepEqual((await subscriber.receive()).map(String), [`from.${name}.1`, "hello"]);
  clearInterval(repeat);
}
console.log("done");
