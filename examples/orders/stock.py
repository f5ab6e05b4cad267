"""The stock, on a Python node."""

import asyncio

import zmesh.aio


async def main() -> None:
    node = zmesh.aio.Node(listen=True)  # It connects to ZMESH_PEERS.

    @node.serve("stock.level")
    async def level(sender: zmesh.Peer, item: str) -> int:
        return 5 if item == "tea" else 0

    @node.serve("stock.reorder")
    async def reorder(sender: zmesh.Peer, item: str) -> dict[str, int]:
        subjects = "orders.demand", "prices.unit", "shipping.cost"
        calls = (node.call(subject, item, into=int, idempotent=True) for subject in subjects)
        demand, price, shipping = await asyncio.gather(*calls)
        return {"units": demand, "cost": demand * price + shipping}

    async with node:
        await node.wait_closed()


asyncio.run(main())
