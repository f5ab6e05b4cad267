"""A rotation of a node's credentials, which an outage must not be mistaken for."""

from __future__ import annotations

import contextlib
import queue
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
from conftest import BINARY, wait_until

import zmesh


class Member:
    """A secure cluster of one, and the token file of the identity `shop`."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.token, self.admin = folder, folder / "shop.token", folder / "zmesh-data/admin.token"
        self.start("init --serve --id a --log-groups 1 --bind tcp://127.0.0.1:0")
        self.token.write_text(self.run("token create --name shop --discoverable"))
        for rule in "serve echo", "read,write key", "append,consume,manage jobs*":
            self.run(f"access grant shop {rule}")

    def start(self, words: str) -> None:
        command, pipe = [BINARY, *words.split(), "--exit-with-parent"], subprocess.PIPE
        self.process = subprocess.Popen(command, cwd=self.folder, stdin=pipe, stdout=pipe, text=True)
        assert any(line.startswith("ready") for line in self.process.stdout or ())

    def stop(self) -> None:
        with self.process:
            self.process.kill()

    def run(self, words: str) -> str:
        command = [BINARY, *words.split(), "--timeout", "30s"]
        return subprocess.check_output(command, cwd=self.folder, text=True)


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    member = Member(tmp_path)
    yield member
    member.stop()


@pytest.mark.parametrize("listen", [False, True])
def test_node_continues_with_the_new_token_in_its_file(
    member: Member, listen: bool, caplog: pytest.LogCaptureFixture
) -> None:
    done: queue.SimpleQueue[str] = queue.SimpleQueue()
    with zmesh.Node(join_token_file=member.token, listen=listen, timeout=30) as node:
        node.serve("echo")(lambda sender, value: value)
        with node.log.worker("jobs", "all", lambda job: done.put(job.record.text)):
            for turn in "12":
                caplog.clear()
                member.token.write_text("half written")
                token = member.run("access rotate shop")
                wait_until(lambda: "cannot use its token file" in caplog.text)
                member.token.write_text(token)
                node.log.append("jobs", turn)
                while done.get(timeout=60) != turn:
                    pass
        with zmesh.Node(join_token_file=member.admin, timeout=30) as caller:
            caller.wait_for(node.id)
            assert caller.request(node.id, "echo", 7) == 7
            if listen:
                wait_until(lambda: node.address in [peer.address for peer in caller.peers()])


def test_worker_and_consumer_that_are_shut_out_end(member: Member) -> None:
    with ThreadPoolExecutor() as pool, zmesh.Node(join_token_file=member.token, timeout=10) as node:
        worker = node.log.worker("jobs", "workers", lambda job: None).__enter__()
        consumer = node.log.join("jobs", "consumers").__enter__()
        token = member.run("access rotate shop")
        for ended in (pool.submit(worker.wait), pool.submit(consumer.__next__)):
            with pytest.raises(zmesh.Error, match="needs new credentials") as caught:
                ended.result(90)
            assert (caught.value.code, caught.value.retry) == ("REFUSED", False)
        with pytest.raises(zmesh.Error, match="needs new credentials"):
            node.kv.get("key")
        member.token.write_text(token)
        node.wait_for("a", timeout=30)
        node.kv.set("key", "back")


def test_outage_ends_neither_worker_nor_consumer(member: Member) -> None:
    done: queue.SimpleQueue[str] = queue.SimpleQueue()
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        node = stack.enter_context(zmesh.Node(join_token_file=member.token))
        address = str(node.wait_for("a", timeout=30).address).partition("#")[0]
        worker = stack.enter_context(node.log.worker("jobs", "w", lambda job: done.put(job.record.text)))
        delivery = pool.submit(stack.enter_context(node.log.join("jobs", "c")).__next__)
        ended = pool.submit(worker.wait)
        member.stop()
        assert not wait([delivery], timeout=40).done and not ended.done()
        member.start(f"serve --data-dir zmesh-data --bind {address}")
        node.log.append("jobs", "later", timeout=60)
        with delivery.result(60) as job:
            assert job.record.text == done.get(timeout=60) == "later"
