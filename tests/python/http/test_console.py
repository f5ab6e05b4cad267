"""Tests the web console in Chromium."""

from __future__ import annotations

import re
import time
from urllib.parse import quote

from conftest import NAME, Mesh, nginx
from console import HTML, press, row, zmesh
from playwright.sync_api import Page, expect


def test_killed_leader_is_seen_within_a_second_and_stays_listed(mesh: Mesh, page: Page) -> None:
    def seconds(attempt: int) -> float:
        members = mesh.cluster(*(f"n{attempt}{number}" for number in range(3)))
        name = members[0].ask("GET", "/v1/status")["replica"]["leader"]
        own = next(member for member in members if member is not mesh.nodes[name])
        page.goto(own.url)
        expect(page.locator(".health h2")).to_have_text("Healthy")
        mesh.nodes[name].process.kill()
        killed = time.monotonic()
        while f"{name} is down" not in page.inner_text(".health"):
            assert time.monotonic() < killed + 30
        took = time.monotonic() - killed
        expect(row(page, "Members", name)).to_contain_text("down for")
        expect(row(page, "Members", "kv")).to_contain_text("up")
        own.process.kill()
        expect(page.locator("main > .banner")).to_contain_text("No current data")
        for member in members:
            member.process.kill()
        return took

    # An attempt may be too slow on a busy machine.
    assert any(seconds(attempt) < 1 for attempt in range(4))


def test_warning_leads_to_the_consumer_group_its_dead_letters_and_its_records(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    zmesh(node, "log", "append", "orders", "-", stdin="".join(f'{{"order":{it}}}\n' for it in range(12_001)))
    node.ask("POST", "/v1/topics/orders/records?deliver_after=1h", "later")
    node.ask("PUT", "/v1/topics/orders/groups/packers")
    [job] = node.ask("POST", "/v1/topics/orders/groups/packers/deliveries?member=ada")["records"]
    node.ask("POST", job["delivery"] + "?verdict=bury")
    page.goto(node.url)
    expect(row(page, "Consumer groups", "packers")).to_contain_text("12,000")
    page.get_by_role("link", name="Consumer group packers is falling behind on orders").click()
    expect(page.locator("h1")).to_have_text("packers")
    expect(page.locator(".tile", has_text="Scheduled").locator("b")).to_have_text("1")
    expect(page.get_by_role("img", name="Lag: at most 12,000")).to_be_visible()
    expect(row(page, "Dead letters", '{"order":0}')).to_be_visible()
    press(page, "Requeue")
    expect(page.get_by_role("status")).to_have_text("Requeued 1 dead letter.")
    assert node.ask("GET", "/v1/topics/orders/groups/packers")["dead"] == 0

    page.get_by_role("link", name="orders", exact=True).click()
    expect(row(page, "Scheduled records", "later")).to_be_visible()
    # A search by time needs a time that the earlier records do not have.
    before = time.time()
    while time.time() < before + 1:
        page.wait_for_timeout(100)
    node.ask("POST", "/v1/topics/orders/records", f"record {HTML}")
    newest = row(page, "Records", f"record {HTML}")
    appended = newest.get_by_role("cell").nth(1).inner_text()
    for position, first in [("7", '{"order":7}'), ("-10", '{"order":11992}'), (appended, f"record {HTML}")]:
        page.get_by_label("Offset or time").fill(position)
        press(page, "Seek")
        expect(row(page, "Records", "").nth(1)).to_contain_text(first)
    newest.get_by_role("link").press("Enter")
    expect(page.locator("pre")).to_have_text(f"record {HTML}")
    expect(page.locator(".details h2")).to_be_focused()
    page.keyboard.press("Escape")
    expect(newest.get_by_role("link")).to_be_focused()
    expect(page.locator("main img")).to_have_count(0)


def test_keys_are_browsed_and_edited_by_keyboard_on_a_dark_phone(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    key = f"/v1/keys/app/{quote(HTML)}"
    node.ask("PUT", f"{key}?ttl=1h", '{"id":18446744073709551615,"tags":[]}')
    node.ask("PUT", "/v1/keys/app/%ff%00", "binary")
    page.set_viewport_size({"width": 360, "height": 740})
    page.emulate_media(color_scheme="dark")
    page.goto(f"{node.url}/#/keys")
    page.get_by_role("button", name="app/").press("Enter")
    expect(page.get_by_role("link", name=HTML)).to_contain_text(re.compile("TTL 59m.*string.*37 B"))
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("pre")).to_contain_text("id")
    assert page.inner_text("pre") == '{\n  "id": 18446744073709551615,\n  "tags": []\n}'
    expect(page.get_by_role("link", name=HTML)).to_be_focused()

    press(page, "Edit")
    page.locator("textarea").fill("mine")
    node.ask("PUT", f"{key}?ttl=1h", "theirs")
    expect(page.get_by_role("alert")).to_contain_text("has changed")
    press(page, "Save")
    expect(page.get_by_role("status")).to_contain_text("Nothing was changed")
    expect(page.locator("textarea")).to_have_value("mine")
    press(page, "Cancel")
    expect(page.locator("pre")).to_have_text("theirs")
    press(page, "Edit")
    page.locator("textarea").fill(HTML)
    press(page, "Save")
    expect(page.locator("pre")).to_have_text(HTML)
    assert node.ask("GET", key)["ttl_ms"] > 0
    expect(page.locator("main img")).to_have_count(0)
    expect(page.locator("body")).to_have_css("background-color", "rgb(15, 17, 23)")
    assert page.evaluate("document.documentElement.scrollWidth") <= 360

    page.get_by_role("link", name="\\xff\\u0000").press("Enter")
    expect(page.locator("pre")).to_have_text("binary")
    press(page, "Delete")
    expect(page.get_by_role("dialog")).to_be_visible()
    press(page, "Delete")
    expect(page.get_by_text("This key does not exist.")).to_be_visible()
    page.get_by_role("link", name="New key").press("Enter")
    page.get_by_label("Key", exact=True).fill("app/é")
    press(page, "Create")
    expect(page.get_by_role("link", name="é")).to_be_visible()
    assert [it["key"] for it in node.ask("GET", "/v1/keys")["keys"]] == [f"app/{HTML}", "app/é"]


def test_services_sites_and_locks_are_listed(mesh: Mesh, page: Page) -> None:
    [hub] = mesh.cluster("hub")
    edge = mesh.start("edge", "--uplink", hub.address)
    mesh.start("till", "--peer", edge.address, "--zone", "<i>shop</i>")
    billing = mesh.start("billing", "--peer", hub.address, "--label", "team=money")
    lease = hub.ask("POST", "/v1/leases?ttl=10m")["lease"]
    hub.ask("PUT", f"/v1/locks/jobs/nightly?lease={lease}")
    page.goto(f"{hub.url}/#/services")
    expect(page.locator(".brand")).to_contain_text(NAME)
    expect(row(page, "Services", "billing")).to_contain_text(re.compile("team=money.*echo"))
    deadline = time.monotonic() + 30
    while " ms" not in row(page, "Services", "billing").inner_text():
        assert time.monotonic() < deadline
        hub.ask("POST", "/v1/requests/zmesh.echo?to=billing", "1")
    billing.process.kill()
    expect(row(page, "Services", "billing")).to_contain_text("left for")
    page.get_by_role("link", name="billing").first.click()
    expect(page.get_by_role("img", name="Requests")).to_be_visible()
    for view, text in [
        ("Sites", "till.*zone=<i>shop</i>"),
        ("Locks", "jobs/nightly.*anonymous-http"),
        ("Members", "kv.*hub.*1 of 1"),
        ("Alerts", "ok.*ZmeshNoLeader"),
    ]:
        page.get_by_role("navigation", name="Views").get_by_role("link", name=view).click()
        expect(page.get_by_role("row").filter(has_text=re.compile(text))).to_be_visible()


def test_token_under_a_sub_path_shows_and_offers_only_what_it_may(mesh: Mesh, page: Page) -> None:
    tokens = mesh.folder / "tokens"
    tokens.touch(0o600)
    tokens.write_text("a token of the file")
    node = mesh.start("a", f"--data-dir={mesh.folder / 'a'}", f"--http-token-file={tokens}")
    for name in ["mine", "secret"]:
        zmesh(node, "kv", "set", f"{name}/1", "value")
        zmesh(node, "log", "append", name, "record")
    zmesh(node, "access", "add", "ada")
    zmesh(node, "access", "grant", "ada", "read", "mine/")
    zmesh(node, "access", "grant", "ada", "consume", "mine")
    token = zmesh(node, "access", "token", "issue", "ada")
    zmesh(node, "access", "enforce", "on")
    proxy = f"location /zmesh/ {{ proxy_pass {node.url}/; proxy_set_header Host $http_host; }}"
    with nginx(mesh.folder, proxy + " location / { return 404; }") as url:
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(f"{url}/zmesh/#/keys?key=mine%2f1")
        page.get_by_label("Token").fill("zmj_abc")
        press(page, "Sign in")
        expect(page.get_by_role("alert")).to_contain_text("that is a join token")
        expect(page.locator("form")).to_contain_text("zmesh access token issue")
        expect(page.get_by_role("button")).to_have_text(["Sign in"])
        page.get_by_label("Token").fill("wrong")
        press(page, "Sign in")
        expect(page.get_by_role("alert")).to_contain_text("Sign-in failed: the token is not valid")
        page.get_by_label("Token").fill(token)
        press(page, "Sign in")
        expect(page.locator("pre")).to_have_text("value")
        expect(page.locator("aside")).to_contain_text("ada")
        expect(page.locator("main")).to_contain_text("read-only")
        expect(page.locator(".tree button")).to_have_text([re.compile("mine/")])
        page.get_by_role("link", name="Topics").click()
        expect(page.locator("tbody a")).to_have_text(["mine"])
        page.goto(f"{url}/zmesh/#/topic?topic=secret")
        expect(page.get_by_role("alert")).to_contain_text("ada may not")
        zmesh(node, "access", "token", "revoke", token)
        expect(page.get_by_label("Token")).to_be_focused()
        assert all(it.startswith(f"{url}/zmesh/") for it in requests)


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
