"""The second promise, for scripts and dashboards: what the latest release offered is still there."""

from collections import defaultdict

import changes
import surface
from releases import LATEST
from sandbox import Sandbox, eventually
from surface import Surface


def missing(released: Surface, offered: Surface) -> list[str]:
    """Describes what is gone without an announcement. A flag that many commands lack is one line."""
    problems = []
    entries_by_part = defaultdict(list)
    for name, parts in released.items():
        if name in offered:
            for part in sorted(parts - offered[name]):
                if not changes.is_announced(changes.SURFACE, f"{name} {part.split()[0]}"):
                    entries_by_part[part].append(name)
        elif not changes.is_announced(changes.SURFACE, name):
            problems.append(name)
    for part, names in entries_by_part.items():
        exception = part.split()[0] if part.startswith("--") and part not in changes.SURFACE else part
        if not changes.is_announced(changes.SURFACE, exception):
            problems.append(f"{part!r} of {names[0]}" + (f" and {len(names) - 1} more" if names[1:] else ""))
    return problems


def test_commands_flags_routes_and_metrics_stay(sandbox: Sandbox) -> None:
    LATEST.unpack(sandbox.folder)
    released = surface.read(LATEST.folder / "surface.txt")
    observer = surface.Observer(sandbox)

    def check() -> None:
        if problems := missing(released, observer.observe()):
            advice = "Restore these, or name them in CHANGELOG.md and in tests/python/released/changes.py:"
            raise AssertionError("\n".join([advice, *problems]))

    eventually(check, seconds=20)


def test_whatever_is_gone_is_reported() -> None:
    released = {"command zmesh a": {"--x", "--y"}, "command zmesh b": {"--x"}, "metric m": {"gauge"}}
    offered = {"command zmesh a": {"--y", "--z"}, "command zmesh b": set()}
    assert missing(released, offered) == ["metric m", "'--x' of command zmesh a and 1 more"]
