// One socket of zeromq.js. See frames.py, which takes the same arguments.
import { readFileSync } from "node:fs";
import * as zmq from "zeromq";

const { type, binds, address, messages, options } = JSON.parse(readFileSync(process.argv[2]));
const types = { DEALER: "Dealer", PULL: "Pull", PUSH: "Push", REP: "Reply", REQ: "Request", ROUTER: "Router" };
const socket = new zmq[types[type]]({ linger: 30000 });
if (options.curve_server) socket.curveServer = true;
if (options.curve_secretkey) socket.curveSecretKey = options.curve_secretkey;
if (options.curve_publickey) socket.curvePublicKey = options.curve_publickey;
if (options.curve_serverkey) socket.curveServerKey = options.curve_serverkey;
await (binds ? socket.bind(address) : socket.connect(address));

const seen = [];
for (const message of messages) {
  const frames = message.map((frame) => Buffer.from(frame, "hex"));
  if (["DEALER", "PUSH", "REQ"].includes(type)) await socket.send(frames);
  if (type === "PUSH") continue;
  const received = await socket.receive();
  const peer = received.splice(0, type === "ROUTER" ? 1 : 0);
  seen.push(received.map((frame) => frame.toString("hex")));
  if (["REP", "ROUTER"].includes(type)) await socket.send([...peer, ...frames]);
}
console.log(JSON.stringify(seen));
process.stdin.resume();
