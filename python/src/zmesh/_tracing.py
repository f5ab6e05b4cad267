"""Connects the W3C trace context in headers with that of OpenTelemetry.

OpenTelemetry is used only if the application has imported it.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping
from contextvars import ContextVar

_NAMES = ("traceparent", "tracestate")
_HEADERS_MAX, _HEADERS_BYTES_MAX, _HEADER_OVERHEAD = 64, 8 * 1024, 3
"""The limits of the wire format."""

_incoming: ContextVar[Mapping[str, str] | None] = ContextVar("zmesh_trace", default=None)


def may_have_trace() -> bool:
    """A quick test, because most programs have no trace context."""
    return "opentelemetry.trace" in sys.modules or bool(_incoming.get())


def trace_headers() -> dict[str, str]:
    """Returns the trace context of the current span, or else of the handler or `continued` block."""
    headers: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        TraceContextTextMapPropagator().inject(headers)
    if not headers and (incoming := _incoming.get()):
        headers.update(incoming)
    return headers


def traced(headers: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """Adds the current trace context, unless the headers have their own, or no space for it."""
    if "opentelemetry.trace" not in sys.modules and not _incoming.get():  # `may_have_trace`, without a call
        return headers
    trace = trace_headers()
    if not trace or any(str(name).lower() in trace for name in headers or ()):
        return headers
    merged = {**trace, **(headers or {})}
    size = sum(len(f"{name}{value}".encode()) + _HEADER_OVERHEAD for name, value in merged.items())
    return merged if len(merged) <= _HEADERS_MAX and size <= _HEADERS_BYTES_MAX else headers


@contextlib.contextmanager
def continued(headers: Mapping[str, str]) -> Iterator[None]:
    """Makes the trace context in ``headers`` the current one. If they have none, the block has none."""
    incoming = {name: headers[name] for name in _NAMES if name in headers} if _NAMES[0] in headers else {}
    attached = None
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry import context
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        attached = context.attach(TraceContextTextMapPropagator().extract(incoming, context.Context()))
    previous = _incoming.set(incoming)
    try:
        yield
    finally:
        _incoming.reset(previous)
        if attached is not None:
            context.detach(attached)
