"""Messages continue the current OpenTelemetry span."""

from __future__ import annotations

import asyncio
import queue
import textwrap

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from test_context import ANY_PORT, TRACE
from test_process import output_of

import zmesh
import zmesh.aio

tracer = TracerProvider().get_tracer(__name__)


def span_id() -> int:
    return trace.get_current_span().get_span_context().span_id


def test_each_kind_of_message_has_the_current_span() -> None:
    ticked: queue.SimpleQueue[int] = queue.SimpleQueue()
    with zmesh.Node(bind=ANY_PORT, timeout=30) as node, tracer.start_as_current_span("web"):
        node.serve("span")(lambda sender, value: span_id())
        node.on_tick("tick")(lambda sender, value: ticked.put(span_id()))
        news = node.subscribe("news", echo=True, timeout=30)
        node.tick(node.id, "tick")
        node.publish("news")
        assert node.call("span") == node.request(node.id, "span") == ticked.get(timeout=30) == span_id()
        assert list(node.stream("span")) == [span_id()]
        assert f"{span_id():016x}" in next(news).headers["traceparent"]
        assert node.call("span", headers=TRACE) == 0xB7AD6B7169203331
        assert node.call("span", headers={"large": "x" * 8150}) == 0
        assert node.call("span", headers={"traceparent": "malformed"}) == 0


def test_async_handler_has_the_span_of_its_caller_and_passes_on_its_own() -> None:
    async def main() -> None:
        async with zmesh.aio.Node(bind=ANY_PORT, timeout=30) as node:
            with tracer.start_as_current_span("startup"):
                node.serve("inner")(lambda sender, value: span_id())

            @node.serve("outer")
            async def outer(sender: zmesh.Peer, value: None) -> int:
                with tracer.start_as_current_span("work"):
                    assert await node.call("inner") == span_id()
                return span_id()

            with tracer.start_as_current_span("web"):
                assert await node.call("outer") == span_id()
            assert await node.call("outer") == 0

    asyncio.run(main())


def test_context_is_passed_on_without_opentelemetry() -> None:
    program = f"""
        import sys, zmesh
        from zmesh._tracing import continued, trace_headers
        node = zmesh.Node(bind="{ANY_PORT}", timeout=30)
        node.serve("trace")(lambda sender, value: trace_headers())
        with continued(dict({TRACE}, other="1")):
            print(node.call("trace"))
        print(node.call("trace"), "opentelemetry" in sys.modules)
    """
    assert output_of(textwrap.dedent(program)) == f"{TRACE}\n{{}} False\n"
