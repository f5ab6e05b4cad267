"""Describes why a handler has failed, for the status of its job."""

from __future__ import annotations

import os
import sysconfig
import traceback

_OWN = os.path.dirname(__file__) + os.sep
_LIBRARIES = (_OWN, "<", *(sysconfig.get_path(it) for it in ("stdlib", "purelib", "platlib")))


def described(error: BaseException) -> str:
    """The exception, and the last line of the application that it has passed."""
    text = traceback.format_exception_only(type(error), error)[0].strip()
    frames = traceback.extract_tb(error.__traceback__)
    for frame in ([it for it in frames if not it.filename.startswith(_LIBRARIES)] or frames)[-1:]:
        text += f" ({frame.filename}:{frame.lineno})"
    return _encodable(text)


def traceback_of(error: BaseException) -> str:
    """The traceback from the handler on."""
    frames = error.__traceback__
    while frames and frames.tb_next and frames.tb_frame.f_code.co_filename.startswith(_OWN):
        frames = frames.tb_next
    return _encodable("".join(traceback.format_exception(type(error), error, frames)))


def stack_text(frames: traceback.StackSummary) -> str:
    """Where a handler is, without the frames that have called it."""
    own = [at for at, it in enumerate(frames) if it.filename == f"{_OWN}_worker.py"]
    lines = traceback.format_list(frames[own[-1] + 1 :] if own else frames)
    return _encodable("".join(["Stack at the time limit (most recent call last):\n", *lines]))


def _encodable(text: str) -> str:
    return text.encode(errors="replace").decode()
