"""Tests the web console in Chromium."""

from __future__ import annotations

import re
import time
from urllib.parse import quote

from conftest import NAME, Mesh
from playwright.sync_api import Page, expect

HTML = "<img src=x onerror=alert(1)>"
expect.set_options(timeout=30_000)


def test_killed_leader_is_seen_within_a_second(mesh: Mesh, page: Page) -> None:
    def seconds(attempt: int) -> float:
        members = mesh.cluster(*(f"n{attempt}{number}" for number in range(3)))
        name = members[0].ask("GET", "/v1/status")["replica"]["leader"]
        page.goto(next(member for member in members if member is not mesh.nodes[name]).url)
        expect(page.locator("#health")).to_have_text("Healthy")
        mesh.nodes[name].process.kill()
        killed = time.monotonic()
        while f"{name} is not responding" not in page.inner_text("#health"):
            assert time.monotonic() < killed + 30
        took = time.monotonic() - killed
        expect(page.locator("#nodes")).to_contain_text("kv")
        return took

    # An attempt may be too slow on a busy machine.
    assert any(seconds(attempt) < 1 for attempt in range(4))


def test_html_stays_text_with_a_keyboard_on_a_dark_phone(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    node.ask("PUT", f"/v1/keys/{quote(HTML)}", HTML)
    node.ask("POST", "/v1/topics/t/records", f"record {HTML}")
    page.set_viewport_size({"width": 360, "height": 740})
    page.emulate_media(color_scheme="dark")
    page.goto(node.url)
    expect(page.locator("#mesh")).to_have_text(NAME)
    for button, rows, shown in [
        ("#find-keys button", "#keys", HTML),
        ("#find-topics", "#topics", f"record {HTML}"),
    ]:
        page.press(button, "Enter")
        expect(page.locator(f"{rows} button")).to_have_count(1)
        page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        expect(page.locator("#value")).to_contain_text(shown)
    expect(page.locator("#keys")).to_contain_text(HTML)
    expect(page.locator("img")).to_have_count(0)
    expect(page.locator("body")).to_have_css("background-color", "rgb(20, 23, 26)")
    assert page.evaluate("document.documentElement.scrollWidth") <= 360


def test_sites_and_latencies_are_shown(mesh: Mesh, page: Page) -> None:
    [hub] = mesh.cluster("hub")
    edge = mesh.start("edge", "--uplink", hub.address)
    mesh.start("till", "--peer", edge.address, "--zone", "<i>shop</i>")
    page.goto(hub.url)
    expect(page.locator("#map .site text")).to_have_text(["<i>shop</i>", "1 behind edge"])
    commit = page.locator("#nodes tr", has_text="hub").locator("td").nth(5)
    deadline = time.monotonic() + 30
    while not re.fullmatch(r"\d+\.\d\d", commit.inner_text()):
        assert time.monotonic() < deadline
        hub.ask("PUT", "/v1/keys/a", "1")


def test_page_of_another_site_neither_reads_nor_changes(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    answer = page.goto(node.url.replace("127.0.0.1", "other.test") + "/v1/keys")
    assert answer and answer.status == 403, "a name that was made to lead here"
    page.goto(mesh.start("other").url + "/livez")
    attempt = "([url, options]) => fetch(url, options).then((answer) => answer.text(), () => 'refused')"
    assert page.evaluate(attempt, ["/livez", {}]) != "refused"
    assert page.evaluate(attempt, [f"{node.url}/v1/keys", {}]) == "refused"
    write = {"method": "POST", "mode": "no-cors", "body": '{"then": [{"set": "a", "value": "1"}]}'}
    page.evaluate(attempt, [f"{node.url}/v1/transactions", write])
    assert node.ask("GET", "/v1/keys")["keys"] == []
    page.goto(f"{node.url}/metrics")
    assert re.search(r'/v1/transactions".*"403"', page.inner_text("body")), "the write did arrive"
