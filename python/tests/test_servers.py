"""The package works under the servers that Python programs are deployed with."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from conftest import Cluster
from test_process import unix
from test_readme import blocks

import zmesh

pytestmark = unix

APPS = Path(__file__).parent / "apps"
REQUESTS = 12
UWSGI = "pyuwsgi --master --processes 2 --die-on-term --need-app --http-socket fd://{fd} --module {app}"
GUNICORN = "gunicorn --workers 2 --timeout 120 --bind fd://{fd} {app}"
UVICORN = "uvicorn --lifespan on --fd {fd} {app}"


@contextlib.contextmanager
def running(command: str, folder: Path, variables: dict[str, str], *descriptors: int) -> Iterator[None]:
    """Runs a server, which one SIGTERM must stop. Its output appears with a failure."""
    program, *arguments = command.split()
    with subprocess.Popen(
        [str(Path(sys.executable).with_name(program)), *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(APPS), *sys.path]), **variables},
        stdin=subprocess.DEVNULL,
        pass_fds=descriptors,
        start_new_session=True,
    ) as server:
        try:
            yield
            server.terminate()
            assert server.wait(60) in (0, -signal.SIGTERM)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def replies_of(command: str, app: str, folder: Path, variables: dict[str, str]) -> list[Any]:
    """Sends concurrent requests, which wait in the listener's queue until the server is ready."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def get(_number: int) -> Any:
            with contextlib.closing(
                http.client.HTTPConnection("127.0.0.1", listener.getsockname()[1], timeout=60)
            ) as client:
                client.request("GET", "/")
                return json.load(client.getresponse())

        command = command.format(fd=listener.fileno(), app=app)
        with running(command, folder, variables, listener.fileno()), ThreadPoolExecutor(6) as clients:
            return list(clients.map(get, range(REQUESTS)))


def check(replies: list[Any]) -> None:
    assert sorted(it["count"] for it in replies) == list(range(1, REQUESTS + 1))
    pairs = {(it["process"], it["node"]) for it in replies}
    assert len(pairs) == len(dict(pairs)) == len({node for _, node in pairs}), "one name for each process"


@pytest.fixture
def variables(cluster: Cluster) -> dict[str, str]:
    key = f"app-{secrets.token_hex(4)}"
    found = {"ZMESH_CONNECT": ",".join(cluster.addresses), "ZMESH_CLUSTER": cluster.name}
    return {**found, "APP_KEY": key, "APP_HANDLER": "yes", "APP_TASKS": str(REQUESTS)}


@pytest.mark.parametrize(
    "options", ["", "--lazy-apps", "--enable-threads --threads 3", "--enable-threads --lazy-apps"]
)
def test_uwsgi(options: str, tmp_path: Path, variables: dict[str, str], node: zmesh.Node) -> None:
    """Its exit hook runs after C's `exit` has destroyed the variables of the thread."""
    variables["APP_HANDLER"] = "yes" if "--enable-threads" in options else "no"
    check(replies_of(f"{UWSGI} {options}", "wsgi_app", tmp_path, variables))
    assert node.kv.get(f"{variables['APP_KEY']}/exits")


@pytest.mark.parametrize(
    "options",
    ["", "--preload", "--preload --threads 3", "--worker-class gevent", "--worker-class gevent --preload"],
)
def test_gunicorn(options: str, tmp_path: Path, variables: dict[str, str]) -> None:
    variables["HOME"] = str(tmp_path)  # It may create a control socket there.
    check(replies_of(f"{GUNICORN} {options}", "wsgi_app", tmp_path, variables))


def test_uvicorn(tmp_path: Path, variables: dict[str, str]) -> None:
    check(replies_of(UVICORN, "asgi_app:application", tmp_path, variables))


def test_celery_prefork(tmp_path: Path, variables: dict[str, str], node: zmesh.Node) -> None:
    node.log.create(variables["APP_KEY"])
    command = "celery --app celery_app:application worker --pool prefork --concurrency 2 --without-mingle"
    with running(command, tmp_path, variables):
        records = itertools.islice(node.log.tail(variables["APP_KEY"], timeout=60), REQUESTS)
        check([json.loads(record.value) for record in records])


@pytest.mark.parametrize(
    ("number", "command"), [(0, f"{GUNICORN} --preload"), (1, UVICORN)], ids=["wsgi", "asgi"]
)
def test_application_of_the_guide(
    number: int, command: str, tmp_path: Path, variables: dict[str, str], node: zmesh.Node
) -> None:
    guide = Path(__file__).parents[2] / "docs" / "guide" / "python-servers.md"
    (tmp_path / "shop.py").write_text(blocks(guide)[number])
    node.kv.set("visits", "0")
    variables.update(HOME=str(tmp_path), ZMESH_REQUEST_TIMEOUT="60s")
    assert sorted(replies_of(command, "shop:app", tmp_path, variables)) == list(range(1, REQUESTS + 1))
