"""Runs the members of a stored folder, and talks to them as users do.

Member N has the same ports in every release: 770(N-1) for the mesh, 778N for HTTP, 638N for Redis and
422N for NATS. A folder with `admin.token` is a secure cluster. A standby is member 4, and one that
joins later is member 5.
"""

import json
import shlex
import shutil
import time
import tomllib
from contextlib import closing
from functools import cached_property
from http.client import HTTPConnection
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import redis
from jetstream import JetStream
from sandbox import DEADLINE, Command, Process, Sandbox, eventually, eventually_equal

USAGE_ERROR = 2
TIMED_OUT = 3
UNAVAILABLE = 503
JOINING = 5


class HttpError(Exception):
    """Its text starts with the status."""


class Redis:
    """Returns replies as they are on the wire. Bytes are Latin-1 text."""

    def __init__(self, address: tuple[str, int], password: str, username: str | None = None) -> None:
        host, port = address
        self.client = redis.Redis(
            host,
            port,
            username=username,
            password=password,
            protocol=2,
            encoding="latin-1",
            decode_responses=True,
            single_connection_client=True,
            socket_connect_timeout=DEADLINE,
            socket_timeout=DEADLINE,
            # A repeated command could take effect twice.
            retry=redis.retry.Retry(redis.backoff.NoBackoff(), 0),
        )
        self.client.response_callbacks.clear()

    def __call__(self, line: str, *words: str | int) -> Any:
        return self.client.execute_command(*line.split(), *words)  # type: ignore[no-untyped-call]


class Cluster:
    def __init__(self, sandbox: Sandbox, name: str, members: tuple[int, ...] = (1, 2, 3)) -> None:
        self.sandbox = sandbox
        self.folder = sandbox.folder / name
        self.members = members
        self.processes: dict[int, Process] = {}
        self.admin_token = "admin.token" if (self.folder / "admin.token").exists() else None

    @classmethod
    def standby(cls, sandbox: Sandbox) -> "Cluster":
        return cls(sandbox, "standby", (4,))

    def recreated(self) -> "Cluster":
        """Creates an empty cluster with the configuration and the clients' secrets of this one."""
        shutil.copytree(self.folder, self.sandbox.folder / "recreated")
        new = Cluster(self.sandbox, "recreated")
        for member in new.members:
            shutil.rmtree(new.data_dir(member))
        if self.admin_token:
            new.members = (1,)
            new.admin_token = "n1/admin.token"
            self.sandbox.run([self.sandbox.binary, "init", "--config", new.config(1)], new.folder)
        return new

    def config(self, member: int) -> Path:
        # The first release's data is that of `zmesh cluster start`.
        nested = self.folder / f"n{member}/zmesh.toml"
        return nested if nested.exists() else self.folder / f"n{member}.toml"

    def data_dir(self, member: int) -> Path:
        config = self.config(member)
        relative: str = tomllib.loads(config.read_text())["replica"]["data_dir"]
        return config.parent / relative

    def start(self, *members: int, binary: Path | None = None) -> None:
        """Starts these members, or all, and waits until they are ready."""
        members = members or self.members
        for member in members:
            config = self.config(member)
            command: Command = [binary or self.sandbox.binary, "serve", "--config", config]
            self.processes[member] = self.sandbox.start(command, config.parent)
        for member in members:
            self.processes[member].wait_for("ready ")

    def stop(self, *members: int) -> None:
        for member in members or self.members:
            self.processes.pop(member).stop()

    def add_empty_member(self) -> None:
        """Starts a further member, and waits until it is ready."""
        name = f"n{JOINING}"
        address = f"tcp://127.0.0.1:770{JOINING - 1}"
        serve = f"serve --id {name} --data-dir {name} --bind {address} --segment-bytes 1MiB"
        variables = {}
        if self.admin_token:
            token = self.row(f"token create --role peer --name {name} --single-use --ttl 1h")
            variables["ZMESH_JOIN_TOKEN"] = token["token"]
        else:
            log_groups = tomllib.loads(self.config(1).read_text())["replica"]["log_groups"]
            serve += f" --join --peer tcp://127.0.0.1:7700 --log-groups {log_groups}"
        self.processes[JOINING] = self.sandbox.start(self.command(serve), self.folder, variables)
        if not self.admin_token:
            eventually(lambda: self.run(f"member add {name} --promote"))
        self.processes[JOINING].wait_for('"ready":true')

    def check_directories(self) -> None:
        for member in self.members:
            self.sandbox.run([self.sandbox.binary, "check", self.data_dir(member)])

    def wait_until_replicas_agree(self) -> None:
        def check() -> None:
            done = self.attempt("check --online")
            assert done.returncode != TIMED_OUT, done.stderr
            if done.returncode != 0:
                raise RuntimeError(f"the replicas differ:\n{done.stdout}{done.stderr}")

        eventually(check)

    def wait_for_level(self, level: int) -> None:
        def check() -> None:
            labels = self.row("status")["labels"]
            expected = {f"{group}:{level}" for group in labels["_members"].split()}
            assert set(labels.get("_agreed", "").split()) == expected, f"the feature level is not {level}"

        eventually(check)

    def wait_for_highest_level(self) -> None:
        status = eventually(lambda: self.row("status"))
        self.wait_for_level(int(status["labels"]["_level"]))

    def variables(self, token: str | None = None) -> dict[str, str]:
        """The variables of a client with this join token. The default is the administrator's."""
        token = token or self.admin_token
        return {"ZMESH_JOIN_TOKEN_FILE": str(self.folder / token)} if token else {}

    def command(self, line: str) -> list[str | Path]:
        return [self.sandbox.binary, "--json", *shlex.split(line)]

    def attempt(self, line: str, token: str | None = None) -> CompletedProcess[str]:
        return self.sandbox.attempt(self.command(line), self.folder, self.variables(token))

    def run(self, line: str, token: str | None = None) -> str:
        return self.sandbox.run(self.command(line), self.folder, self.variables(token))

    def run_confirmed(self, line: str) -> None:
        """Runs a command that changes or discards data, and consents if it would ask."""
        asks = "--yes" in self.run(f"{line} --help")
        self.run(f"{line} --yes" if asks else line)

    def assert_refused(self, line: str, token: str | None = None) -> None:
        done = self.attempt(line, token)
        assert done.returncode not in (0, USAGE_ERROR), f"`zmesh {line}` is not refused: {done.stderr}"

    def rows(self, line: str) -> list[Any]:
        return [json.loads(row) for row in self.run(line).splitlines()]

    def row(self, line: str) -> Any:
        return self.rows(line)[0]

    def values(self, line: str) -> list[Any]:
        return [row["value"] for row in self.rows(line)]

    def policy(self, flags: str = "") -> Any:
        return json.loads(self.run(f"access show {flags}"))

    def secret(self, file: str) -> str:
        return (self.folder / file).read_text().splitlines()[0]

    def http(
        self,
        path: str,
        method: str = "GET",
        body: object = None,
        headers: dict[str, str] | None = None,
        member: int | None = None,
    ) -> Any:
        port = 7780 + (member or self.members[-1])
        own = {"Authorization": f"Bearer {self.secret('tokens')}", "Host": f"127.0.0.1:{port}"}
        encoded = None if body is None else json.dumps(body)

        def request() -> Any:
            with closing(HTTPConnection(*self.sandbox.address(port), timeout=DEADLINE)) as connection:
                connection.request(method, path, encoded, own | (headers or {}))
                response = connection.getresponse()
                text = response.read().decode()
            # It had no effect, so it is repeated.
            assert response.status != UNAVAILABLE, f"{method} {path}: {text}"
            if response.status >= 400:
                raise HttpError(f"{response.status} for {method} {path}: {text}")
            return json.loads(text) if "json" in response.getheader("Content-Type", "") else text

        return eventually(request)

    def transact(self, *steps: object, idempotency_key: str | None = None) -> Any:
        # A stored idempotency key belongs to a request with this type, the default of many clients.
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        if idempotency_key:
            headers["Idempotency-Key"] = idempotency_key
        return self.http("/v1/transactions", "POST", {"then": steps}, headers)

    def connect_redis(self, member: int, secret: str = "passwords", username: str | None = None) -> Redis:
        return Redis(self.sandbox.address(6380 + member), self.secret(secret), username)

    @cached_property
    def redis(self) -> Redis:
        return self.connect_redis(self.members[-1])

    @cached_property
    def jetstream(self) -> JetStream:
        client = JetStream(self.sandbox.address(4220 + self.members[-1]), self.secret("tokens"))
        self.sandbox.cleanup.callback(client.close)
        return client


class Mirror:
    """Copies a running cluster to its running standby."""

    FLAGS = "--join-token-file ../standby/admin.token --from-token-file mirror.token"

    def __init__(self, source: Cluster, standby: Cluster) -> None:
        self.source = source
        self.standby = standby
        command = source.command(f"mirror --all --keep-tokens mirror.token {self.FLAGS}")
        self.process = source.sandbox.start(command, source.folder)

    def assert_follows(self) -> None:
        """A new write arrives, and the two clusters are then equal."""
        written = str(time.time_ns())
        self.source.run(f"kv set noise/followed {written}")

        def copied() -> list[str]:
            self.process.require_running()
            return self.standby.values("kv list noise/followed")

        eventually_equal(copied, [written], "the standby does not follow")
        self.source.run(f"mirror compare {self.FLAGS}")
