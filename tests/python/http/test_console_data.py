"""Each view of the console is current, says how old it is, or says why it has nothing to show."""

from __future__ import annotations

import re
import signal

from conftest import Mesh, Node
from console import deliver, enqueue, press, program, row, zmesh
from playwright.sync_api import Page, Route, expect

# Each view with a text that it shows only with its own data, and the route of that data.
VIEWS = [
    ("overview", "workers", "monitor/topics"),
    ("alerts", "ZmeshNoLeader", "monitor/rules"),
    ("mesh", "messages, the busiest first", "monitor/links"),
    ("members", "peak", "monitor/history"),
    ("node?name=a", "peak", "monitor/history"),
    ("services", "No services found", "monitor/nodes"),
    ("sites", "This site", "monitor/nodes"),
    ("mirrors", "No mirrors found", "mirrors"),
    ("access", "No rules", "access"),
    ("jobs", "mails", "queues"),
    ("jobs?queue=mails", "payload-1", "queues/mails/jobs"),
    ("jobs?queue=mails&id=chosen", "Enqueued", "queues/mails/jobs/chosen"),
    ("topics", "mails", "monitor/topics"),
    ("topic?topic=mails", "payload-1", "topics/mails/records"),
    ("groups", "workers", "monitor/topics"),
    ("group?topic=mails&group=workers", "No dead letters", "topics/mails/groups/workers/dead"),
    ("keys", "lamp", "tree"),
    ("keys?key=lamp", "value-1", "ttl/lamp"),
    ("locks", "No held locks", "keys"),
]
EMPTY = re.compile(r"No [\w ]*(found|rules|dead letters|records|jobs)")


def fill(node: Node) -> None:
    enqueue(node, "mails", '"payload-1"', "id=chosen")
    node.ask("PUT", "/v1/topics/mails/groups/workers?from=first")
    node.ask("PUT", "/v1/keys/lamp", "value-1")


def test_each_view_says_that_its_member_is_paused(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    fill(node)
    page.clock.install()
    for view, text, _ in VIEWS:
        page.goto(f"{node.url}/#/{view}")
        expect(page.locator("main")).to_contain_text(text)
        expect(page.locator("footer")).to_contain_text("Live from a")
        node.process.send_signal(signal.SIGSTOP)
        page.clock.run_for(3_500)
        # Without any wait, so the time of the page has hardly advanced further.
        assert "What is dimmed is from" in page.inner_text("main"), view
        assert "Not live" in page.inner_text("footer"), view
        node.process.send_signal(signal.SIGCONT)
        expect(page.locator(".stale")).to_have_count(0)


def test_each_view_shows_a_refusal_and_does_not_repeat_it(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    fill(node)
    page.clock.install()
    refused: list[str] = []

    def refuse(route: Route) -> None:
        refused.append(route.request.url)
        route.fulfill(status=403, json={"code": "REFUSED", "effect": "none", "message": "ada may not"})

    for view, text, route in VIEWS:
        page.goto("about:blank")
        refused.clear()
        pattern = re.compile(rf"/v1/{route}(\?|$)")
        page.route(pattern, refuse)
        page.goto(f"{node.url}/#/{view}")
        refusal = page.get_by_role("alert").filter(has_text="Refused. ada may not.")
        expect(refusal).to_be_visible()
        assert not EMPTY.search(refusal.locator("..").inner_text()) or view in ("members", "node?name=a"), (
            view
        )
        page.clock.run_for(3_000)
        page.wait_for_timeout(100)
        assert len(refused) == 1, view
        page.unroute(pattern)
        press(page, "Check again")
        expect(page.locator("main")).to_contain_text(text)


def test_client_without_rights_is_never_told_that_there_is_nothing(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    fill(node)
    zmesh(node, "access", "add", "ada")
    zmesh(node, "access", "grant", "ada", "read", "mine/")
    zmesh(node, "kv", "set", "mine/1", "own value")
    token = zmesh(node, "access", "token", "issue", "ada")
    zmesh(node, "access", "enforce", "on")
    page.goto(node.url)
    page.evaluate("token => sessionStorage.setItem('zmesh-token:/', token)", token)
    page.reload()
    expect(page.locator("footer")).to_contain_text("ada")
    public = ("alerts", "mesh", "members", "node?name=a", "services", "sites", "keys")
    for view, text, _ in [it for it in VIEWS if it[0] not in public]:
        page.goto(f"{node.url}/#/{view}")
        expect(page.locator("main")).to_contain_text(
            re.compile("Refused|sees only those on which it has a right")
        )
        assert view == "overview" or text not in page.inner_text("main").replace(
            "mails", "", view != "jobs"
        ), view
    page.goto(f"{node.url}/#/keys?key=lamp")
    expect(page.get_by_role("alert")).to_contain_text("Refused")
    page.goto(f"{node.url}/#/keys?key=mine%2f1")
    expect(page.locator("pre")).to_have_text("own value")
    expect(page.get_by_role("alert")).to_have_count(0)


def test_topics_are_not_live_without_a_quorum(mesh: Mesh, page: Page) -> None:
    own, *others = mesh.cluster("a", "b", "c")
    fill(own)
    page.goto(f"{own.url}/#/topics")
    expect(page.get_by_role("link", name="mails")).to_be_visible()
    for member in others:
        member.process.kill()
    expect(page.get_by_role("alert")).to_contain_text("no answer from a quorum")
    expect(page.locator(".stale").get_by_role("link", name="mails")).to_be_visible()
    page.get_by_role("link", name="Keys").click()
    expect(page.locator("main")).to_contain_text("Not available")


def test_key_tree_and_topic_follow_the_cluster(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    node.ask("PUT", "/v1/keys/app/old", "1")
    page.goto(f"{node.url}/#/keys?prefix=app%2f")
    expect(page.get_by_role("link", name="app/old")).to_be_visible()
    node.ask("DELETE", "/v1/keys/app/old")
    expect(page.get_by_text("No keys found")).to_be_visible()
    node.ask("PUT", "/v1/keys/app/new", "1")
    expect(page.get_by_role("link", name="app/new")).to_be_visible()
    page.get_by_label("Prefix").fill("other")
    press(page, "Find")
    expect(page.get_by_text("No keys found")).to_be_visible()
    page.go_back()
    expect(page.get_by_label("Prefix")).to_have_value("app/")

    zmesh(node, "log", "append", "orders", "tea")
    page.goto(f"{node.url}/#/topic?topic=orders")
    expect(page.get_by_text("live", exact=True)).to_be_visible()
    zmesh(node, "log", "delete", "orders", "--yes")
    expect(page.get_by_role("alert")).to_contain_text("Not found")
    expect(page.get_by_text("live", exact=True)).to_have_count(0)


def test_payload_looks_the_same_everywhere_and_as_in_the_command_line(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    with program(node) as producer:
        packed = producer.queue("mails").enqueue({"file": b"\xff", 7: 1.0}, key=b"\xff\n").id
    plain = enqueue(node, "mails", '{"2":1.0,"1":18446744073709551615,"payload":["]"]}')
    node.ask("PUT", "/v1/topics/mails/groups/workers?from=first&timeout=90s")
    deliver(node, "mails", "workers", "bury", 2)
    for offset, job in enumerate([packed, plain]):
        shown = dict(line.split(maxsplit=1) for line in zmesh(node, "job", "show", "mails", job).splitlines())
        for view, card, link in [
            ("jobs?queue=mails&state=dead", "Jobs", shown["id"]),
            ("topic?topic=mails", "Records", str(offset)),
            ("group?topic=mails&group=workers", "Dead letters", str(offset)),
        ]:
            page.goto(f"{node.url}/#/{view}")
            found = row(page, card, shown["payload"])
            expect(found).to_contain_text(shown.get("key", ""))
            found.get_by_role("link", name=link, exact=True).click()
            expect(page.locator("pre").first).to_be_in_viewport()
            assert re.sub(r"\s", "", page.locator("pre").first.inner_text()) == shown["payload"]
    expect(page.get_by_role("region", name="Totals and settings")).to_contain_text("1m 30s")
