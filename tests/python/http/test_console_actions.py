"""Each action of the console runs once, does what its dialog has named, and reports that."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from conftest import NAME, Mesh, Node
from console import deliver, enqueue, notice, press, row, until, zmesh
from playwright.sync_api import Locator, Page, Route, expect

GROUP = "/v1/topics/orders/groups/packers"
GROUP_VIEW = "#/group?topic=orders&group=packers"


@dataclass
class Case:
    """An action whose form is filled in."""

    button: Locator
    report: str
    observe: Callable[[], object]
    expected: object
    """What `observe` returns once the action has run."""
    agreement: str | None = None
    undo: Callable[[], object] | None = None
    """Restores the state before the action, so that a second run shows."""


def named(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True).first


def job_in(node: Node, page: Page, state: str, verdict: str | None) -> Callable[[], str]:
    """Makes two jobs, so that the second can move under the pointer. Returns their states."""
    ids = [enqueue(node, "mails", payload) for payload in ["1", "2"]]
    node.ask("PUT", "/v1/topics/mails/groups/workers?from=first&timeout=1h&backoff=1h")
    if state != "waiting":
        deliver(node, "mails", "workers", verdict, 2)
    page.goto(f"{node.url}/#/jobs?queue=mails&state={state}")
    return lambda: " ".join(node.ask("GET", f"/v1/queues/mails/jobs/{it}")["state"] for it in ids)


def dead_letters(node: Node, page: Page, count: int = 3) -> Callable[[], int]:
    zmesh(node, "log", "append", "orders", *map(str, range(count)))
    node.ask("PUT", f"{GROUP}?from=first&timeout=1h")
    while deliver(node, "orders", "packers", "bury", 100):
        pass
    page.goto(f"{node.url}/{GROUP_VIEW}")
    return lambda: node.ask("GET", GROUP)["dead"]


def enqueue_job(mesh: Mesh, node: Node, page: Page) -> Case:
    enqueue(node, "mails", "0")
    page.goto(f"{node.url}/#/jobs?queue=mails&create=1")
    page.get_by_label("Payload, as JSON").fill('{"to": "ada"}')
    return Case(
        named(page, "Enqueue"), "Enqueued the job", lambda: node.ask("GET", "/v1/queues/mails")["waiting"], 2
    )


def cancel_job(mesh: Mesh, node: Node, page: Page) -> Case:
    states = job_in(node, page, "waiting", None)
    return Case(named(page, "Cancel"), "Cancelled the job", states, "cancelled waiting", "Cancel the job")


def stop_job(mesh: Mesh, node: Node, page: Page) -> Case:
    states = job_in(node, page, "running", None)
    return Case(named(page, "Stop"), "Stopped the job", states, "cancelled running", "Stop the job")


def discard_job(mesh: Mesh, node: Node, page: Page) -> Case:
    states = job_in(node, page, "dead", "bury")
    return Case(named(page, "Discard"), "Discarded the job", states, "cancelled dead", "Discard the job")


def requeue_job(mesh: Mesh, node: Node, page: Page) -> Case:
    states = job_in(node, page, "dead", "bury")
    case = Case(named(page, "Requeue"), "Requeued the job", states, "waiting dead")
    case.undo = lambda: deliver(node, "mails", "workers", "bury")
    return case


def run_job_now(mesh: Mesh, node: Node, page: Page) -> Case:
    states = job_in(node, page, "retrying", "retry")
    case = Case(named(page, "Run now"), "Ended the delay", states, "waiting retrying")
    case.undo = lambda: deliver(node, "mails", "workers", "retry")
    return case


def requeue_letter(mesh: Mesh, node: Node, page: Page) -> Case:
    case = Case(named(page, "Requeue"), r"Requeued 1 dead letter\.$", dead_letters(node, page), 2)
    case.undo = lambda: deliver(node, "orders", "packers", "bury")
    return case


def requeue_letters(mesh: Mesh, node: Node, page: Page) -> Case:
    case = Case(
        named(page, "Requeue all"), r"Requeued 3 dead letters\.$", dead_letters(node, page), 0, "Requeue"
    )
    case.undo = lambda: deliver(node, "orders", "packers", "bury", 3)
    return case


def discard_letter(mesh: Mesh, node: Node, page: Page) -> Case:
    return Case(named(page, "Discard"), r"Discarded 1 dead letter\.$", dead_letters(node, page), 2, "Discard")


def discard_letters(mesh: Mesh, node: Node, page: Page) -> Case:
    return Case(
        named(page, "Discard all"), r"Discarded 3 dead letters\.$", dead_letters(node, page), 0, "Discard"
    )


def move_group(mesh: Mesh, node: Node, page: Page) -> Case:
    dead_letters(node, page)
    page.get_by_label("Offset, first or end").fill("-2")
    case = Case(
        named(page, "Move"), "Moved packers to offset 1", lambda: node.ask("GET", GROUP)["lag"], 2, "Move"
    )
    case.undo = lambda: deliver(node, "orders", "packers", "ack", 2)
    return case


def pause_group(mesh: Mesh, node: Node, page: Page) -> Case:
    dead_letters(node, page)
    case = Case(
        named(page, "Pause"), "Paused", lambda: node.ask("GET", GROUP)["policy"].get("is_paused"), True
    )
    case.undo = lambda: node.ask("POST", f"{GROUP}?paused=false")
    return case


def configure_group(mesh: Mesh, node: Node, page: Page) -> Case:
    dead_letters(node, page)
    page.get_by_label("Timeout").fill("90s")
    options = lambda: node.ask("GET", GROUP)["options"]["ack_timeout_ms"]  # noqa: E731
    case = Case(named(page, "Apply"), "a timeout of (1m 30s|1h)", options, 90_000)
    case.undo = lambda: node.ask("POST", f"{GROUP}?timeout=1h")
    return case


def make_queue(mesh: Mesh, node: Node, page: Page) -> Case:
    zmesh(node, "log", "append", "orders", "1")
    page.goto(f"{node.url}/#/topic?topic=orders")
    path, label = "/v1/topics/orders/queue", "Make it a queue"
    case = Case(
        named(page, label), "is now a queue", lambda: node.ask("GET", path)["until_consumed"], True, label
    )
    case.undo = lambda: node.ask("DELETE", path)
    return case


def delete_periodic_job(mesh: Mesh, node: Node, page: Page) -> Case:
    enqueue(node, "mails", "0")
    path = "/v1/topics/mails/periodic"
    for name in "ab":
        node.ask("PUT", f"{path}/{name}?every=1h", "1")
    page.goto(f"{node.url}/#/topic?topic=mails")
    case = Case(named(page, "Delete"), "Deleted", lambda: len(node.ask("GET", path)["periodic"]), 1, "Delete")
    case.undo = lambda: node.ask("PUT", f"{path}/a?every=1h", "1")
    return case


def values(node: Node) -> Callable[[], object]:
    return lambda: [it["value"] for it in node.ask("GET", "/v1/keys")["keys"]]


def create_key(mesh: Mesh, node: Node, page: Page) -> Case:
    page.goto(f"{node.url}/#/keys?create=1")
    page.get_by_label("Key", exact=True).fill("lamp")
    page.get_by_label("Value").fill("on")
    case = Case(named(page, "Create"), "Created lamp", values(node), ["on"])
    case.undo = lambda: node.ask("DELETE", "/v1/keys/lamp")
    return case


def save_key(mesh: Mesh, node: Node, page: Page) -> Case:
    node.ask("PUT", "/v1/keys/lamp?ttl=1h", "off")
    page.goto(f"{node.url}/#/keys?key=lamp")
    press(page, "Edit")
    page.locator("textarea").fill("on")
    return Case(named(page, "Save"), "Saved lamp", values(node), ["on"])


def delete_key(mesh: Mesh, node: Node, page: Page) -> Case:
    node.ask("PUT", "/v1/keys/lamp", "on")
    page.goto(f"{node.url}/#/keys?key=lamp")
    case = Case(named(page, "Delete"), "Deleted lamp", values(node), [], "Delete")
    case.undo = lambda: node.ask("PUT", "/v1/keys/lamp", "again")
    return case


def promote_mirrors(mesh: Mesh, node: Node, page: Page) -> Case:
    [source] = mesh.cluster("source")
    zmesh(source, "log", "append", "orders", "tea")
    zmesh(source, "kv", "set", "lamp", "on")
    command = [os.environ["ZMESH"], "mirror", "--all", "--from", source.address, "--connect", node.address]
    mesh.others.append(subprocess.Popen([*command, "--cluster", NAME, "--timeout=30s"]))
    page.goto(f"{node.url}/#/mirrors")
    for data in ["orders", "keys"]:
        expect(row(page, "Copies in this cluster", data)).to_contain_text("following")

    def observe() -> object:
        return {it["state"] for it in node.ask("GET", "/v1/mirrors")["mirrors"]}, zmesh(
            node, "kv", "get", "lamp"
        )

    report = "Promoted 2 mirrors. The data is one state of the source."
    return Case(named(page, "Promote all"), report, observe, ({"promoted"}, "on"), "Promote")


ACTIONS = [
    *[enqueue_job, cancel_job, stop_job, discard_job, requeue_job, run_job_now],
    *[
        requeue_letter,
        requeue_letters,
        discard_letter,
        discard_letters,
        move_group,
        pause_group,
        configure_group,
    ],
    *[make_queue, delete_periodic_job, create_key, save_key, delete_key, promote_mirrors],
]


@pytest.fixture
def node(mesh: Mesh) -> Node:
    return mesh.cluster("a")[0]


@pytest.fixture(params=ACTIONS, ids=lambda it: it.__name__)
def case(request: pytest.FixtureRequest, mesh: Mesh, node: Node, page: Page) -> Case:
    return request.param(mesh, node, page)


@pytest.fixture
def changes(page: Page) -> list[str]:
    sent: list[str] = []
    page.on("request", lambda it: it.method == "GET" or sent.append(it.url))
    return sent


def agree(page: Page, case: Case) -> Locator:
    return page.get_by_role("dialog").get_by_role("button", name=case.agreement, exact=True)


def start(page: Page, case: Case) -> None:
    case.button.click()
    if case.agreement:
        agree(page, case).click()


def lose_responses(page: Page) -> None:
    def lose(route: Route) -> None:
        if route.request.method == "GET":
            route.continue_()
        else:
            route.fetch()
            route.abort()

    page.route("**/v1/**", lose)


@pytest.mark.parametrize("pause_ms", [0, 400])
def test_double_click_runs_it_once(page: Page, case: Case, changes: list[str], pause_ms: int) -> None:
    """With a pause, the second click comes after the view has changed."""
    for target in [case.button, *([agree(page, case)] if case.agreement else [])]:
        target.hover()
        for count in [1, 2]:
            page.mouse.down(click_count=count)
            page.mouse.up(click_count=count)
            page.wait_for_timeout(pause_ms)
    expect(notice(page)).to_have_text(re.compile(case.report))
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert (case.observe(), len(changes)) == (case.expected, 1)


def test_lost_response_is_repeated_without_running_it_again(page: Page, case: Case) -> None:
    lose_responses(page)
    start(page, case)
    expect(notice(page)).to_contain_text("It may have taken effect")
    assert case.observe() == case.expected
    if case.undo:
        case.undo()
    expected = case.observe()
    assert not case.undo or expected != case.expected
    page.unroute("**/v1/**")
    press(page, "Try again")
    expect(notice(page)).to_have_text(re.compile(case.report))
    assert case.observe() == expected


@pytest.mark.parametrize("prepare", [enqueue_job, save_key, move_group])
def test_second_press_after_a_lost_response_is_the_same_action(
    mesh: Mesh, node: Node, page: Page, prepare: Callable[[Mesh, Node, Page], Case]
) -> None:
    case = prepare(mesh, node, page)
    lose_responses(page)
    start(page, case)
    expect(notice(page)).to_contain_text("It may have taken effect")
    if case.undo:
        case.undo()
    expected = case.observe()
    page.unroute("**/v1/**")
    start(page, case)
    expect(notice(page)).to_have_text(re.compile(case.report))
    assert case.observe() == expected


def test_restarted_node_does_not_repeat_what_it_may_have_done(mesh: Mesh, node: Node, page: Page) -> None:
    case = requeue_letter(mesh, node, page)
    lose_responses(page)
    start(page, case)
    expect(notice(page)).to_contain_text("It may have taken effect")
    deliver(node, "orders", "packers", "bury")
    page.unroute("**/v1/**")
    node.process.kill()
    node.process.wait()
    flags = [f"--data-dir={mesh.folder / 'a'}", "--members=a"]
    mesh.start("a", *flags, http=node.url.removeprefix("http://")).wait_until_ready()
    press(page, "Try again")
    expect(notice(page)).to_contain_text("so it is not repeated")
    assert case.observe() == 3


def test_discard_all_spares_what_dies_while_its_dialog_is_open(node: Node, page: Page) -> None:
    dead_letters(node, page, 450)
    expect(page.get_by_role("navigation", name="Pages")).to_contain_text("1\N{EN DASH}50 of 450")
    node.ask("POST", f"{GROUP}/dead/7")
    press(page, "Discard all")
    expect(page.get_by_role("dialog")).to_contain_text("Discard the 449 dead letters")
    deliver(node, "orders", "packers", "bury")
    node.ask("DELETE", f"{GROUP}/dead/0")
    page.get_by_role("dialog").get_by_role("button", name="Discard").click()
    expect(notice(page)).to_contain_text("Discarded 448 dead letters. Skipped 1")
    assert [it["offset"] for it in node.ask("GET", f"{GROUP}/dead")["records"]] == [7]


def test_cancel_spares_a_later_job_with_the_same_id(node: Node, page: Page) -> None:
    path = "/v1/queues/mails/jobs/%E4%BA%94%2F1"
    enqueue(node, "mails", '"first"', "id=%E4%BA%94%2F1")
    page.goto(f"{node.url}/#/jobs?queue=mails")
    page.get_by_role("link", name="五/1").click()
    expect(page.locator("pre")).to_have_text('"first"')
    press(page, "Cancel")
    node.ask("DELETE", path)
    enqueue(node, "mails", '"second"', "id=%E4%BA%94%2F1")
    until(lambda: node.ask("GET", path)["payload"] == "second")
    press(page, "Cancel the job")
    expect(notice(page)).to_contain_text("Nothing was changed")
    assert node.ask("GET", path)["state"] == "waiting"


def test_mistakes_are_named_and_their_notice_stays_in_its_view(
    node: Node, page: Page, changes: list[str]
) -> None:
    dead_letters(node, page)
    page.get_by_label("Offset, first or end").fill("99999")
    press(page, "Move")
    expect(notice(page)).to_contain_text("Nothing was changed: orders begins at offset 0 and ends at 3")
    expect(named(page, "Apply")).to_be_enabled()
    press(page, "Apply")
    expect(notice(page)).to_contain_text("Nothing was changed: enter a timeout")
    assert not changes
    page.get_by_label("Timeout").fill("五分")
    named(page, "Apply").click()
    expect(notice(page)).to_contain_text('not "五分"')
    assert page.evaluate("app.getBoundingClientRect().bottom <= notice.getBoundingClientRect().top")
    page.get_by_role("link", name="Topics").click()
    expect(notice(page)).to_be_empty()
