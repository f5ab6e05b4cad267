"""The service that the page calls. It checks a vote, and announces it."""

import zmesh

with zmesh.Node("poll") as node:

    @node.serve("poll.check")
    def check(_sender: zmesh.Peer, dish: str) -> str:
        dish = dish.strip().lower()
        if not 0 < len(dish) <= 40:
            raise ValueError("a dish has 1 to 40 characters")
        node.publish("poll.checked", dish)
        return dish

    print("serving poll.check", flush=True)
    node.drain_on_signal()
    node.wait_closed()
