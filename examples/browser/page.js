// Calls a service, subscribes to its publications, and watches a bucket, all over one WebSocket.
import { Kvm } from "@nats-io/kv";
import { wsconnect } from "@nats-io/nats-core";

const $ = (selector) => document.querySelector(selector);
const item = (text) => Object.assign(document.createElement("li"), { textContent: text });

// The port tells the client of the other members, to which it moves if this one fails.
const servers = new URLSearchParams(location.search).get("server") ?? "ws://127.0.0.1:4280";
const client = await wsconnect({ servers, maxReconnectAttempts: -1, waitOnFirstConnect: true });
const bucket = await new Kvm(client).create("votes");

$("form").onsubmit = async (event) => {
  event.preventDefault();
  try {
    const reply = await client.request("poll.check", JSON.stringify(event.target.dish.value));
    const refusal = reply.headers?.get("Nats-Service-Error");
    if (refusal) throw new Error(refusal);
    await bucket.put(crypto.randomUUID(), reply.json());
    $("output").value = "counted";
  } catch (error) {
    $("output").value = error.message;
  }
};

client.subscribe("poll.checked", {
  callback: (_, message) => $("#activity").prepend(item(`somebody wants ${message.json()}`)),
});

async function showStatus() {
  $("#status").textContent = `connected to ${client.info.server_name}`;
  for await (const { type } of client.status()) {
    if (type === "disconnect") $("#status").textContent = "reconnecting";
    if (type === "reconnect") $("#status").textContent = `connected to ${client.info.server_name}`;
  }
}

async function showVotes() {
  const votes = new Map();
  for await (const entry of await bucket.watch()) {
    votes.set(entry.key, entry.string());
    const dishes = Map.groupBy(votes.values(), (dish) => dish);
    $("#votes").replaceChildren(...[...dishes].map(([dish, all]) => item(`${dish}: ${all.length}`)));
  }
}

await Promise.all([showStatus(), showVotes()]);
