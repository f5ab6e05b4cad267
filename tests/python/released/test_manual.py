"""The second promise, for programs: those of the latest release's manual compile and run with this build."""

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import changes
import pytest
from manual import Block, PythonPrograms, RustPrograms, blocks_by_page
from releases import LATEST
from sandbox import Command, Process, Sandbox, eventually, eventually_equal, isolated

if "ZMESH_RELEASED_MANUAL" not in os.environ:
    pytest.skip(f"needs the manual of {LATEST}", allow_module_level=True)

MANUAL = Path(os.environ["ZMESH_RELEASED_MANUAL"])
RUST_PAGES = blocks_by_page(MANUAL, "rust")
PYTHON_PAGES = blocks_by_page(MANUAL, "python")
# The pages whose Python programs need more than to be run. Each has a test of its own below.
SPECIAL_PYTHON_PAGES = (
    "docs/guide/jetstream.md",
    "docs/guide/nats.md",
    "docs/guide/python-servers.md",
    "docs/guide/python.md",
    "docs/guide/zeromq.md",
    "docs/reference/tcp.md",
    "python/README.md",
    "README.md",
)

# The tests of a language run in one process, so that they share a cluster and a compilation.
IN_RUST = pytest.mark.xdist_group("rust")
IN_PYTHON = pytest.mark.xdist_group("python")


def is_tutorial(page: str) -> bool:
    return page.startswith("docs/tutorial/")


def zmesh(sandbox: Sandbox, line: str, *words: str) -> str:
    return sandbox.run([sandbox.binary, *line.split(), *words]).strip()


@contextmanager
def development_cluster(sandbox: Sandbox) -> Iterator[Sandbox]:
    try:
        zmesh(sandbox, "cluster start --ports --preset balanced --timeout 60s")
        sandbox.variables["ZMESH_CONNECT"] = zmesh(sandbox, "cluster addresses")
        yield sandbox
    finally:
        zmesh(sandbox, "cluster stop")


@pytest.fixture(scope="module")
def guide(tmp_path_factory: pytest.TempPathFactory, binary: Path, network_library: Path) -> Iterator[Sandbox]:
    """A reader runs all programs of the guide against one cluster."""
    with (
        isolated(tmp_path_factory.mktemp("guide"), binary, network_library) as sandbox,
        development_cluster(sandbox),
    ):
        yield sandbox


@pytest.fixture(scope="module")
def rust(tmp_path_factory: pytest.TempPathFactory) -> RustPrograms:
    return RustPrograms(MANUAL, tmp_path_factory.mktemp("rust"), Path(os.environ["ZMESH_CARGO_MESSAGES"]))


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> PythonPrograms:
    return PythonPrograms(MANUAL, tmp_path_factory.mktemp("python"))


def assert_prints_its_comments(sandbox: Sandbox, command: Command) -> None:
    """A Python program states its output in comments."""
    expected = re.findall(r"# prints (.*)", Path(command[-1]).read_text())
    assert sandbox.run(command).splitlines() == expected


@contextmanager
def draining(sandbox: Sandbox, command: Command) -> Iterator[Process]:
    """Runs a program that must end in order at Ctrl-C."""
    # A shell makes its background jobs ignore the signal, and the program would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with sandbox.running(command) as process:
        yield process
        process.child.send_signal(signal.SIGINT)
        process.wait()


def test_each_exception_is_a_program_that_the_changelog_names() -> None:
    blocks = {str(block): block for page in [*RUST_PAGES.values(), *PYTHON_PAGES.values()] for block in page}
    for name in changes.PROGRAMS:
        assert blocks[name].has_changed, f"the changelog lacks {changes.PROGRAMS[name]!r}"


class Tutorial:
    """Follows the steps in one language. Each step replaces the shop of the one before."""

    def __init__(self, sandbox: Sandbox, programs: PythonPrograms | RustPrograms) -> None:
        self.sandbox = sandbox
        self.programs = programs

    def program(self, step: str, index: int) -> Command:
        return self.programs.command(f"docs/tutorial/{step}.md", index)

    @contextmanager
    def shop(self, step: str) -> Iterator[Process]:
        with draining(self.sandbox, self.program(step, 0)) as shop:
            shop.wait_for("the shop is open")
            yield shop

    def order(self, count: int) -> str:
        """Returns the number of the order, from step 3 on."""
        order = json.dumps({"item": "tea", "count": count})
        reply = eventually(lambda: zmesh(self.sandbox, "call shop.order", order))
        assert reply.endswith(f'{count} tea for {4 * count}"')
        return str(re.findall(r"\d+", reply)[0])

    def follow(self) -> None:
        sandbox = self.sandbox
        with self.shop("1-call"):
            self.order(2)
            assert sandbox.run(self.program("1-call", 1)) == "3 tea for 12\n"
        with self.shop("2-publish"), sandbox.running(self.program("2-publish", 1)) as display:
            self.order(1)
            display.wait_for("waiting for orders")
            self.order(5)
            display.wait_for("shop.placed: 5 tea")
        zmesh(sandbox, "kv set shop/prices/tea 4")
        with self.shop("3-keys"):
            assert json.loads(zmesh(sandbox, f"kv get shop/sales/{self.order(2)}"))["total"] == 8
        with self.shop("4-lock"):
            self.order(1)
            assert json.loads(zmesh(sandbox, "call shop.report")) == zmesh(sandbox, "kv get shop/report")
        with self.shop("5-queue") as shop:
            shop.wait_for(f"shipped order {self.order(1)}")
            assert zmesh(sandbox, "kv get shop/revenue") == "4"
        with self.shop("6-outbox") as shop:
            number = self.order(4)
            shop.wait_for(f"shipped order {number}")
            receipt = zmesh(sandbox, "log tail shop.receipts --from first --count 1")
            assert receipt == f"order {number} paid 16"
            assert sandbox.run(self.program("7-failover", 0)).endswith("100 placed, 0 failed, 0 unknown\n")


@IN_RUST
def test_tutorial_in_rust(sandbox: Sandbox, rust: RustPrograms) -> None:
    with development_cluster(sandbox):
        Tutorial(sandbox, rust).follow()


def test_tutorial_in_python(sandbox: Sandbox, python: PythonPrograms) -> None:
    with development_cluster(sandbox):
        Tutorial(sandbox, python).follow()


@IN_RUST
@pytest.mark.parametrize(
    "block",
    [block for page, blocks in RUST_PAGES.items() if not is_tutorial(page) for block in blocks],
    ids=str,
)
def test_rust_program(guide: Sandbox, rust: RustPrograms, block: Block) -> None:
    """It checks its results with assertions."""
    guide.run(rust.command(block.page, RUST_PAGES[block.page].index(block)))


@IN_PYTHON
@pytest.mark.parametrize(
    "page", [page for page in PYTHON_PAGES if not is_tutorial(page) and page not in SPECIAL_PYTHON_PAGES]
)
def test_python_page(guide: Sandbox, python: PythonPrograms, page: str) -> None:
    assert_prints_its_comments(guide, python.command(page))


@IN_PYTHON
def test_readmes(guide: Sandbox, python: PythonPrograms) -> None:
    assert guide.run(python.command("README.md")) == "receipt for 12\n"
    assert guide.run(python.command("python/README.md", 0)).splitlines() == ["6", "b'green'", "hello, Ada"]
    fragments = python.command("python/README.md", 1, 2, before="import zmesh; node = zmesh.Node()")
    assert_prints_its_comments(guide, fragments)


@IN_PYTHON
def test_handler_of_jobs_runs_in_worker_processes(guide: Sandbox, python: PythonPrograms) -> None:
    handler, _, _ = python.file("docs/guide/jobs.md").read_text().partition("with zmesh.Node")
    (guide.folder / "tasks.py").write_text(handler)
    worker = "zmesh-worker --processes 2 --concurrency 2 --queues reports --time-limit 5m --grace 20s tasks"
    with draining(guide, worker.split()):
        job = zmesh(guide, "job enqueue reports June")
        assert (
            json.loads(zmesh(guide, f"--json job show reports {job} --wait 60s"))["result"]
            == "report for June"
        )


@IN_PYTHON
def test_guide_to_python(guide: Sandbox, python: PythonPrograms) -> None:
    page = "docs/guide/python.md"
    assert_prints_its_comments(guide, python.command(page, 0, 1, 2))
    guide.run([sys.executable, "-m", "pytest", "--quiet", python.file(page, 3)])


WSGI_REQUEST = "assert int(app({}, lambda *response: None)[0]) > 0"
ASGI_REQUEST = """
import asyncio
from types import SimpleNamespace

async def get():
    async with lifespan(app) as state:
        response = await visit(SimpleNamespace(state=SimpleNamespace(**state)))
        assert int(response.body) > 0

asyncio.run(get())
"""


@IN_PYTHON
def test_python_servers(guide: Sandbox, python: PythonPrograms) -> None:
    page = "docs/guide/python-servers.md"
    assert_prints_its_comments(guide, python.command(page, 0, after=WSGI_REQUEST))
    assert_prints_its_comments(guide, python.command(page, 1, after=ASGI_REQUEST))
    assert_prints_its_comments(guide, python.command(page, 2, 3))


def assert_sums(sandbox: Sandbox) -> None:
    eventually_equal(lambda: zmesh(sandbox, "call math.sum [1,2]"), "3", "the program serves math.sum")


@IN_PYTHON
def test_nats_clients(guide: Sandbox, python: PythonPrograms) -> None:
    with guide.running(python.command("docs/guide/nats.md")):
        assert_sums(guide)
    with guide.running(python.command("docs/guide/jetstream.md")) as consumer:
        consumer.wait_for("2 coffee")


@IN_PYTHON
def test_zeromq_sockets(guide: Sandbox, python: PythonPrograms) -> None:
    page = "docs/guide/zeromq.md"
    with guide.running(python.command(page, 0)):
        assert_sums(guide)
        assert guide.run(python.command(page, 2)) == "6\n"
    with guide.running(python.command(page, 1)):
        assert_sums(guide)
    with guide.running(python.command(page, 3)) as subscriber:

        def publish() -> None:
            guide.run(python.command(page, 4))
            subscriber.assert_printed("[b'weather.oslo.wind', b'12']")

        eventually(publish)


def test_secure_zeromq_socket(sandbox: Sandbox, python: PythonPrograms) -> None:
    node_key = zmesh(sandbox, "key new node.key")
    zmesh(sandbox, "key allow worker --allow-list node.allow", zmesh(sandbox, "key new worker.key"))
    serve = "zmesh serve --key-file node.key --allow-list node.allow --zmq 127.0.0.1:5555"
    sandbox.start(serve.split()).wait_for("ready ")
    assert sandbox.run([*python.command("docs/guide/zeromq.md", 5), node_key]) == "[b'OK', b'hello']\n"


@IN_PYTHON
def test_plain_tcp_clients(guide: Sandbox, python: PythonPrograms) -> None:
    page = "docs/reference/tcp.md"
    ports = "--tcp-kv 127.0.0.1:6555 --tcp-log 127.0.0.1:9000"
    serve = f"zmesh serve --id plain --bind tcp://127.0.0.1:7710 --peer tcp://127.0.0.1:7700 {ports}"
    with guide.running(serve.split()) as node:
        node.wait_for("ready ")
        for index, port in enumerate(["kv", "log"]):
            [output] = blocks_by_page(MANUAL, f"text {port}")[page]
            run = partial(guide.run, python.command(page, index))
            eventually_equal(run, output.code, f"the client of the {port} port")
