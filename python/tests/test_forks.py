"""A forked child reconnects, and shares nothing with its parent."""

from __future__ import annotations

import textwrap

import pytest
from conftest import Cluster
from test_process import output_of, unix

pytestmark = unix

PRELUDE = """
import ctypes, os, signal, sys, traceback, zmesh
def in_child(work):
    sys.stdout.flush()
    if (child := {fork}()) == 0:
        signal.alarm(50)
        try:
            work()
        except BaseException:
            traceback.print_exc()
        sys.stdout.flush()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
def code_of(work):
    try:
        work()
    except zmesh.Error as error:
        return error.code
def connected(name=None):
    return zmesh.Node(name, cluster=sys.argv[1], connect=sys.argv[2:], timeout=30)
"""


@pytest.fixture(params=["os.fork", "ctypes.PyDLL(None).fork"], ids=["python", "c"])
def prelude(request: pytest.FixtureRequest) -> str:
    """A fork in C runs none of Python's hooks."""
    return PRELUDE.format(fork=request.param)


def test_child_has_its_own_name_and_session(prelude: str, cluster: Cluster) -> None:
    """In a shared session, the second write with the same sequence number would be dropped."""
    program = """
        node = connected(f"forked-{os.getpid()}")
        name, kv = node.id, node.kv
        for _ in range(20):
            kv.add(name)
        def child():
            print(kv.add(name), node.id.startswith(name + "-"), node.log.append(name, "a"))
            in_child(lambda: print(kv.add(name)))
            node.close()
        in_child(child)
        print(kv.add(name), node.id == name, node.log.append(name, "b"))
    """
    output = output_of(prelude + textwrap.dedent(program), cluster.name, *cluster.addresses)
    assert output == "21 True 0\n22\n23 True 1\n"


def test_what_the_parent_holds_stays_with_it(prelude: str, cluster: Cluster) -> None:
    program = """
        node = connected()
        key, news = node.id, node.subscribe("news")
        node.kv.get(key)
        with node.kv.lock(key, ttl=600, timeout=3) as lock, node.kv.lease(600) as lease:
            def child():
                print(lock.held, lease.alive, code_of(lambda: node.kv.set(key, "child", lock=lock)))
                print(code_of(lock.release), code_of(lease.revoke), code_of(lambda: next(news)))
                print(code_of(lock.acquire))
                node.close()
            in_child(child)
            node.kv.set(key, "parent", lock=lock, lease=lease)
            print(lock.held)
    """
    output = output_of(prelude + textwrap.dedent(program), cluster.name, *cluster.addresses)
    refused = "SHUTTING_DOWN SHUTTING_DOWN SHUTTING_DOWN"
    assert output == f"False False LOCK_LOST\n{refused}\nREQUEST_TIMEOUT\nTrue\n"


def test_child_runs_the_handlers_and_gets_a_port_only_if_any_will_do(prelude: str) -> None:
    program = """
        import socket
        with socket.create_server(("127.0.0.1", 0)) as probe:
            fixed = f"tcp://127.0.0.1:{probe.getsockname()[1]}"
        for bind in (fixed, "tcp://127.0.0.1:0"):
            node = zmesh.Node("parent", bind=bind, timeout=30)
            node.serve("process")(lambda sender, value: os.getpid())
            node.request("parent", "process")
            def child():
                node.wait_for("parent")
                processes = [node.request(it, "process") for it in (node.id, "parent")]
                print(processes == [os.getpid(), os.getppid()])
                print(code_of(lambda: node.address))
            in_child(child)
            node.close()
    """
    assert output_of(prelude + textwrap.dedent(program)) == "True\nINVALID_ADDRESS\nTrue\nNone\n"


def test_closed_node_stays_closed_and_another_can_be_opened(prelude: str) -> None:
    program = """
        closed, unused = (zmesh.Node(bind="tcp://127.0.0.1:0") for _ in range(2))
        closed.close()
        def child():
            unused.close()
            print(code_of(lambda: closed.call("echo")), code_of(lambda: unused.call("echo")))
            own = zmesh.Node(bind="tcp://127.0.0.1:0", timeout=30)
            own.serve("echo")(lambda sender, value: value)
            print(own.call("echo", 7))
        in_child(child)
    """
    assert output_of(prelude + textwrap.dedent(program)) == "SHUTTING_DOWN SHUTTING_DOWN\n7\n"


def test_child_with_keys_keeps_the_identity(prelude: str) -> None:
    program = """
        own, app = zmesh.Keys.new(), zmesh.Keys.new()
        shop = zmesh.Node("shop", bind="tcp://127.0.0.1:0", keys=own, allow={"app": app.public.hex()})
        shop.serve("who")(lambda sender, value: [sender.id == "app", sender.identity.name])
        node = zmesh.Node("app", connect=shop.address, keys=app, timeout=30)
        def ask():
            node.wait_for("shop")
            print(node.request("shop", "who"))
        ask()
        in_child(ask)
        ask()
    """
    assert output_of(prelude + textwrap.dedent(program)) == "[True, 'app']\n[False, 'app']\n[True, 'app']\n"


def test_asyncio_node_reconnects_in_the_loop_of_the_child(prelude: str, cluster: Cluster) -> None:
    program = """
        import asyncio, zmesh.aio
        async def start():
            return zmesh.aio.Node(cluster=sys.argv[1], connect=sys.argv[2:], timeout=30)
        node = asyncio.run(start())
        key = node.id
        in_child(lambda: print(node.id != key, asyncio.run(node.kv.add(key))))
        print(asyncio.run(node.kv.add(key)))
    """
    assert output_of(prelude + textwrap.dedent(program), cluster.name, *cluster.addresses) == "True 1\n2\n"


@pytest.mark.parametrize(
    ("setting", "expected"),
    [(None, "NO_HANDLER False\nNone True\n"), (True, "None True\n" * 2), (False, "NO_HANDLER False\n" * 2)],
)
def test_child_of_a_pool_serves_only_if_asked_to(setting: bool | None, expected: str) -> None:
    program = f"""
        import multiprocessing
        node = zmesh.Node(
            "parent", bind="tcp://127.0.0.1:0", labels=dict(role="a"), timeout=30, serve_after_fork={setting}
        )
        node.serve("labelled")(lambda sender, value: "role" in sender.labels)
        def child():
            node.wait_for("parent")
            own = code_of(lambda: node.request(node.id, "labelled"))
            print(own, node.request("parent", "labelled"), flush=True)
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(child)
        in_child(child)
    """
    assert output_of(PRELUDE.format(fork="os.fork") + textwrap.dedent(program)) == expected
