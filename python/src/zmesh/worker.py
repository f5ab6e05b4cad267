"""`zmesh-worker`: runs the handlers of Python modules in processes that it supervises."""

from __future__ import annotations

import argparse
import logging
import math
import sys

from . import _supervised
from ._supervisor import Supervisor

_EPILOG = """\
A handler is a function that is marked with @zmesh.handler("QUEUE"). The order of their definitions is
the priority of their queues.

SIGTERM or Ctrl-C lets the running jobs finish. A second signal or the end of --grace interrupts them:
they keep their attempts, and other workers get them immediately. A process that dies, or whose handler
does not end at its time limit, is replaced.

example: zmesh-worker myapp.tasks --processes 4 --time-limit 300"""


def main() -> None:
    """Runs the command."""
    arguments = _parser().parse_args()
    if arguments.supervised:
        sys.exit(_supervised.run(arguments))
    logging.basicConfig(level=logging.INFO, format=_supervised.LOG_FORMAT)
    command = [sys.executable, "-m", "zmesh.worker", *sys.argv[1:], "--supervised"]
    sys.exit(Supervisor(command, arguments.processes, arguments.grace).run())


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="zmesh-worker",
        description="Run the jobs of zmesh queues.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("modules", nargs="+", metavar="MODULE", help="a module with handlers, such as myapp.tasks")
    add("--processes", type=_count, default=1, metavar="N", help="number of processes [default: 1]")
    add("--concurrency", type=_count, default=1, metavar="N", help="jobs per process at a time [default: 1]")
    add("--queues", type=_names, metavar="A,B", help="serve only these queues, in this order of priority")
    add("--time-limit", type=_seconds, metavar="DURATION", help="for handlers without one [default: none]")
    add("--grace", type=_seconds, metavar="DURATION", help="how long a shutdown waits [default: no limit]")
    add("--connect", metavar="ADDRESS", help="nodes to connect to [default: ZMESH_CONNECT, or localhost]")
    add("--supervised", help=argparse.SUPPRESS)
    return parser


def _count(text: str) -> int:
    if not text.strip().isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no number from 1 up")
    return int(text)


def _names(text: str) -> list[str]:
    return [*dict.fromkeys(it.strip() for it in text.split(",") if it.strip())]


def _seconds(text: str) -> float:
    """Also takes the units that `zmesh` takes, as in `30s` or `5m`."""
    number = text.strip().rstrip("smh")
    try:
        value = float(number) * {"": 1, "ms": 0.001, "s": 1, "m": 60, "h": 3_600}[text.strip()[len(number) :]]
    except (KeyError, ValueError):
        value = math.nan
    if not value >= 0:
        raise argparse.ArgumentTypeError(f"{text!r} is no duration such as 30, 30s or 5m")
    return value


if __name__ == "__main__":
    main()
