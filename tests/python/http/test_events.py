"""Server-sent events in Chromium: through nginx, across outages, and at the limit of streams."""

from __future__ import annotations

import contextlib
import re
import socket
from pathlib import Path

from conftest import Mesh, Node, nginx
from playwright.sync_api import Page

MANUAL = Path(__file__).parents[3] / "docs/reference/http.md"
LISTEN = """(path) => {
    const source = new EventSource(path);
    const seen = (window.seen ??= {})[path] = [];
    for (const name of ["open", "problem", "error"]) source.addEventListener(name, () => seen.push(name));
    source.onmessage = (event) => seen.push(JSON.parse(event.data).value);
}"""
STREAMS = ["/v1/keys?prefix=a", "/v1/topics/t/records", "/v1/publications/p?topic=kept"]


def wait_for(page: Page, path: str, event: str) -> None:
    """Waits for an event, and forgets it and all earlier ones."""
    take = "([path, event]) => seen[path].splice(0, seen[path].indexOf(event) + 1).length"
    page.wait_for_function(take, arg=[path, event], timeout=60_000, polling=50)


def write(node: Node, text: str) -> None:
    node.ask("PUT", "/v1/keys/a", text)
    node.ask("POST", "/v1/topics/t/records", text)
    node.ask("POST", "/v1/publications/p?topic=kept", f'"{text}"')


def listen(page: Page, url: str, node: Node) -> None:
    page.goto(f"{url}/livez")
    for path in STREAMS:
        page.evaluate(LISTEN, path)
        wait_for(page, path, "open")
    write(node, "before")
    for path in STREAMS:
        wait_for(page, path, "before")


def kill(*nodes: Node) -> None:
    for node in nodes:
        node.process.kill()
        node.process.wait()


def restart(mesh: Mesh, name: str, *peers: Node) -> Node:
    flags = [f"--data-dir={mesh.folder / name}", f"--members={','.join(mesh.nodes)}"]
    flags += [f"--peer={peer.address}" for peer in peers]
    return mesh.start(name, *flags, http=mesh.nodes[name].url.removeprefix("http://"))


def test_events_pass_a_default_nginx(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    with nginx(mesh.folder, f"location / {{ proxy_pass {node.url}; }}") as url:
        listen(page, url, node)


def test_streams_outlive_their_node_behind_the_nginx_of_the_manual(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    [locations] = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    with nginx(mesh.folder, locations.replace("http://127.0.0.1:7780", node.url)) as url:
        listen(page, url, node)
        kill(node)
        for path in STREAMS:
            wait_for(page, path, "open")
        node = restart(mesh, "a")
        node.wait_until_ready()
        write(node, "after")
        for path in STREAMS:
            wait_for(page, path, "after")


def test_streams_resume_after_a_reconnect_without_a_quorum(mesh: Mesh, page: Page) -> None:
    members = mesh.cluster("a", "b", "c")
    listen(page, members[0].url, members[0])
    kill(*members)
    first = restart(mesh, "a")
    for path in STREAMS:
        wait_for(page, path, "problem")
    second = restart(mesh, "b", first)
    for member in (first, second):
        member.wait_until_ready()
    write(second, "after")
    for path in STREAMS:
        wait_for(page, path, "after")


def test_stream_opens_once_there_are_no_longer_too_many(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    node.ask("POST", "/v1/topics/t/records", "first")
    path, port = "/v1/topics/t/records?from=first", int(node.url.rpartition(":")[2])
    with contextlib.ExitStack() as others:
        for _ in range(64):
            other = others.enter_context(socket.create_connection(("127.0.0.1", port), timeout=30))
            other.sendall(f"GET {path} HTTP/1.0\r\nAccept: text/event-stream\r\n\r\n".encode())
            assert b" 200 " in other.recv(100)
        page.goto(f"{node.url}/livez")
        page.evaluate(LISTEN, path)
        wait_for(page, path, "problem")
    wait_for(page, path, "first")
