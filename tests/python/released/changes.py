"""What this build breaks of the latest release, each with the words of the changelog that announce it."""

from releases import LATEST, ROOT

# Programs of the released manual that no longer work, as `PAGE:LINE` of their opening fence.
PROGRAMS: dict[str, str] = {
    "docs/guide/embedding.md:79": "`Written::with_memory`",
}

# Parts of the released surface.txt that are gone: a line's first field, or a part of any line.
# A flag includes its values and its variable. After a first field, it is gone only from that line.
SURFACE = {
    "--cluster-secret": "`--cluster-secret`",
    "--join-token": "`--join-token`",
    "command zmesh log append --keep-result": "`zmesh log append --result`",
    "command zmesh log append --result": "`zmesh log append --result`",
    "command zmesh log result": "`zmesh log result`",
    "command zmesh mirror end": "`zmesh mirror end`",
}


def is_announced(exceptions: dict[str, str], name: str) -> bool:
    """Whether `name` is an exception whose words are in the changelog, above the latest release."""
    if name not in exceptions:
        return False
    changelog = (ROOT / "CHANGELOG.md").read_text()
    unreleased, heading, _ = changelog.partition(f"\n## {LATEST.version}")
    assert heading, f"CHANGELOG.md has no section for {LATEST.version}"
    return exceptions[name] in " ".join(unreleased.split())
