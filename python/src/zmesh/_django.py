"""Renews Django's database connections around a job, as Django does around a request.

Otherwise a connection that the database has closed would fail every later job of its thread.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncIterator


@contextlib.asynccontextmanager
async def fresh_connections(is_async: bool) -> AsyncIterator[None]:
    """Does nothing unless the program uses Django's database layer."""
    await _close_old(is_async)
    try:
        yield
    finally:
        await _close_old(is_async)


async def _close_old(is_async: bool) -> None:
    close = getattr(sys.modules.get("django.db"), "close_old_connections", None)
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if close is None or (settings is not None and not settings.configured):
        return
    if is_async and (adapters := sys.modules.get("asgiref.sync")):
        await adapters.sync_to_async(close)()  # The queries of a task run in that thread.
    else:
        close()
