"""Checks of the secrets that several releases have stored under the same names."""

import redis
from cluster import USAGE_ERROR, Cluster


def bearer_may(cluster: Cluster, file: str, command: str, *words: str) -> bool:
    """Whether the identity `billing` may run a Redis command with the bearer token of a file."""
    try:
        cluster.connect_redis(cluster.members[0], file, "billing")(command, *words)
    except (redis.AuthenticationError, redis.ResponseError):
        return False
    return True


def assert_bearers_keep_their_rights(cluster: Cluster) -> None:
    assert bearer_may(cluster, "billing.bearer", "GET invoices/1")
    assert not bearer_may(cluster, "billing.bearer", "GET salaries/1")
    assert not bearer_may(cluster, "revoked.bearer", "GET invoices/1")


def assert_keys_keep_their_rights(cluster: Cluster, *valid: str) -> None:
    """The valid keys may read, and the revoked `former.key` may not."""
    sandbox = cluster.sandbox
    member_key = sandbox.run([sandbox.binary, "key", "show", "n1/node.key"], cluster.folder).strip()
    read = f"kv get invoices/1 --connect 'tcp://127.0.0.1:7700#{member_key}' --key-file"
    for key in valid:
        sandbox.run(cluster.command(f"{read} {key}"), cluster.folder)
    refused = sandbox.attempt(cluster.command(f"{read} former.key --timeout 2s"), cluster.folder)
    assert refused.returncode not in (0, USAGE_ERROR), f"a revoked key is not refused: {refused.stderr}"
