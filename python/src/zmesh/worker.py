"""`zmesh-worker`: runs the handlers of Python modules in processes that it supervises."""

from __future__ import annotations

import argparse
import logging
import sys

from . import _health, _native, _supervised
from ._supervisor import Supervisor

_LEVELS = ("DEBUG", "INFO", "WARNING", "ERROR")
_EPILOG = """\
A handler is a function that is marked with @zmesh.handler("QUEUE"). The queues take turns, unless
their handlers or --priority give them an order.

SIGTERM or Ctrl-C lets the running jobs finish. A second signal or the end of --grace interrupts them:
they keep their attempts, and other workers get them immediately. A process that dies, or whose handler
does not end at its time limit, is replaced.

example: zmesh-worker myapp.tasks --processes 4 --time-limit 300"""


def main() -> None:
    """Runs the command."""
    arguments = _parser().parse_args()
    if arguments.supervised:
        sys.exit(_supervised.run(arguments))
    logging.basicConfig(level=arguments.log_level, format=_supervised.LOG_FORMAT)
    command = [sys.executable, "-m", "zmesh.worker", *sys.argv[1:], "--supervised"]
    supervisor = Supervisor(command, arguments.processes, arguments.concurrency, arguments.grace)
    if arguments.health:
        host, port = arguments.health
        try:
            _health.serve(host, port, supervisor.is_healthy)
        except OSError as error:
            sys.exit(f"zmesh-worker: cannot serve the health probe at {host}:{port}: {error}")
    sys.exit(supervisor.run())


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
    add("--queues", type=_names, default=[], metavar="A,B", help="serve only these queues")
    add("--priority", type=_names, default=[], metavar="A,B", help="queues that come first, in this order")
    add("--max-jobs", type=_count, metavar="N", help="replace a process after N jobs [default: never]")
    add("--health", type=_address, metavar="HOST:PORT", help="answer health probes over HTTP")
    add("--log-level", type=str.upper, choices=_LEVELS, default="INFO", help="INFO, the default, shows jobs")
    add("--time-limit", type=_seconds, metavar="DURATION", help="for handlers without one [default: none]")
    add("--grace", type=_seconds, metavar="DURATION", help="how long a shutdown waits [default: no limit]")
    add("--connect", metavar="ADDRESS", help="nodes to connect to [default: ZMESH_CONNECT, or localhost]")
    add("--supervised", nargs=3, help=argparse.SUPPRESS)
    return parser


def _count(text: str) -> int:
    if not text.strip().isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is no number from 1 up")
    return int(text)


def _names(text: str) -> list[str]:
    return [*dict.fromkeys(it.strip() for it in text.split(",") if it.strip())]


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise argparse.ArgumentTypeError(f"{text!r} is no address such as 127.0.0.1:8080 or 0.0.0.0:8080")
    return host, int(port)


def _seconds(text: str) -> float:
    """Takes a number of seconds, or the units that `zmesh` takes."""
    value: float | None
    try:
        value = float(text)
    except ValueError:
        value = _native.Supervisor.parse_duration(text)
    if value is None or not value >= 0:
        raise argparse.ArgumentTypeError(f"{text!r} is no duration such as 30, 30s, 5m or 1h30m")
    return value


if __name__ == "__main__":
    main()
