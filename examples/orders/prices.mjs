// The prices, as an ordinary NATS service.
import { connect } from "@nats-io/transport-node";

const nats = await connect({ servers: process.env.NATS_URL.split(","), reconnectTimeWait: 100 });

function serve(subject, handler) {
  const callback = async (_error, message) => {
    try {
      message.respond(JSON.stringify(await handler(message.json())));
    } catch (error) {
      console.error(subject, error.message); // The caller times out.
    }
  };
  nats.subscribe(subject, { queue: "prices", callback });
}

// A NATS client does not resend a request that was lost with a connection or a server.
async function lookUp(subject, item, attempts = 3) {
  try {
    const reply = await nats.request(subject, JSON.stringify(item), { timeout: 2000 });
    if (reply.headers?.has("Nats-Service-Error")) throw new Error(reply.headers.get("Nats-Service-Error"));
    return reply.json();
  } catch (error) {
    if (attempts === 1) throw error;
    return lookUp(subject, item, attempts - 1);
  }
}

const unitPrice = (item) => (item === "tea" ? 400 : 900);

serve("prices.unit", unitPrice);
serve("prices.offer", async (item) => {
  const subjects = ["orders.demand", "stock.level", "shipping.cost"];
  const [demand, level, shipping] = await Promise.all(subjects.map((subject) => lookUp(subject, item)));
  return { price: unitPrice(item) + shipping, is_scarce: demand > level };
});
