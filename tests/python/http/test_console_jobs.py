"""Finds and follows jobs, their workers and the mesh in the console."""

from __future__ import annotations

import contextlib
import re
import signal
import threading

import zmesh as library
from conftest import Mesh
from console import enqueue, press, program, row, until
from playwright.sync_api import Page, expect

DASH = "\N{EN DASH}"


def test_job_is_found_among_many_and_pages_lead_back(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    with program(node) as producer:
        jobs = producer.queue("mails").enqueue_many([{"to": f"user-{it}@example.com"} for it in range(5_000)])
        wanted = jobs[4_321].id
    enqueue(node, "mails", '"later"', "deliver_after=1h&key=tenant-7")
    page.goto(f"{node.url}/#/jobs?queue=mails")
    pages = page.get_by_role("navigation", name="Pages")
    for step, first in [("Next", 51), ("Next", 101), ("Previous", 51), ("First", 1)]:
        pages.get_by_role("link", name=step).click()
        expect(pages).to_contain_text(f"{first}{DASH}{first + 49} of 5,000")
        expect(row(page, "Jobs", "").nth(1)).to_contain_text(f"user-{first - 1}@")
    row(page, "Jobs", "user-49@").get_by_role("link").click()
    expect(page.locator("pre")).to_be_in_viewport()
    page.get_by_role("link", name="delayed 1").click()
    expect(row(page, "Jobs", "later")).to_be_visible()

    for text, found in [('"TO": "user-4321@', wanted), ("tenant-7", "later"), (wanted, wanted)]:
        page.get_by_label("Find a job").fill(text)
        press(page, "Find")
        expect(page.get_by_text("Found at")).to_be_visible()
        expect(page.locator("tbody tr")).to_have_text([re.compile(found)])
    page.goto(f"{node.url}/#/jobs?queue=mails")
    # The page is redrawn several times meanwhile.
    page.get_by_label("Find a job").press_sequentially("user-43", delay=200)
    press(page, "Find")
    for first, last in [(1, 50), (51, 100), (101, 111)]:
        expect(pages).to_contain_text(f"{first}{DASH}{last}")
        if last < 111:
            pages.get_by_role("link", name="Next").click()
    expect(pages.get_by_role("link", name="Next")).to_be_disabled()


def test_batch_shows_its_progress_a_key_its_limit_and_a_worker_its_queue(mesh: Mesh, page: Page) -> None:
    [node] = mesh.cluster("a")
    release = threading.Event()

    @library.handler("pages", key_concurrency=1)
    def count_words(job: library.Delivery, number: int) -> int:
        assert number < 2 or release.wait(60)
        return number

    with program(node) as producer, producer.worker(count_words, concurrency=4):
        try:
            producer.kv.transact(
                [library.txn.fan_out("pages", range(5), then=("join", "report"), key="tenant-a")]
            )
            page.goto(f"{node.url}/#/jobs?queue=join&state=delayed")
            expect(row(page, "Jobs", "report")).to_contain_text("2 of 5 done, 2 waiting, 1 running")
            page.goto(f"{node.url}/#/jobs?queue=pages")
            expect(row(page, "Jobs", "tenant-a")).to_contain_text(
                ["its key is at the limit of 1 at a time"] * 2
            )
            page.get_by_role("link", name="running 1").click()
            worker = row(page, "Jobs", "tenant-a").get_by_role("link").last.inner_text()
            page.get_by_role("link", name="Services").click()
            expect(row(page, "Services", worker)).to_contain_text(re.compile(r"jobs of pages.*/s"))
        finally:
            release.set()
        page.goto(f"{node.url}/#/jobs?queue=pages&state=done")
        expect(row(page, "Jobs", "tenant-a")).to_have_count(5)


def test_picture_has_direct_and_relayed_traffic_and_marks_a_silent_node(mesh: Mesh, page: Page) -> None:
    [hub] = mesh.cluster("hub")
    billing = mesh.start("billing", "--peer", hub.address)
    edge = mesh.start("edge", "--uplink", hub.address)
    mesh.start("till", "--peer", edge.address)
    with program(hub, "stock") as stock, program(hub, "shop") as shop:
        stock.serve("stock.get")(lambda sender, item: item)
        page.goto(f"{hub.url}/#/mesh")
        expect(page.locator(".picture a.node")).to_have_count(6)

        def is_busy() -> bool:
            for _ in range(100):
                shop.call("stock.get", 1)
            return page.locator(".picture > svg .link.relayed.busy").count() == 1

        until(is_busy)
        expect(row(page, "Links", "relayed by").filter(has_text="stock")).to_contain_text("shop")
        expect(row(page, "Links", "billing").filter(has_text="hub").first).to_contain_text("direct")
        billing.process.send_signal(signal.SIGSTOP)
        expect(page.locator(".node.warning")).to_have_text("billing: silent")
        assert "billing" in [it["node"] for it in hub.ask("GET", "/v1/status")["peers"]], "it is no ghost yet"
        expect(page.locator(".node.gone")).to_have_text("billing: gone")
        page.locator(".node", has_text="till").press("Enter")
        expect(page.locator(".heading")).to_contain_text("till")
        edge.process.send_signal(signal.SIGSTOP)
        expect(page.locator(".node.warning")).to_have_text(["edge: silent", "till: silent"])
        expect(page.locator(".node.gone")).to_have_text(["billing: gone", "edge: gone"])


def test_picture_of_300_nodes_has_no_labels_that_overlap(mesh: Mesh, page: Page) -> None:
    [hub] = mesh.cluster("hub")
    sizes = {
        "web": 120,
        "billing": 60,
        "stock": 40,
        **{f"team-{letter}": 4 for letter in "ghijklmnopqrstuvwxyz"},
    }
    with contextlib.ExitStack() as programs:
        for service, count in sizes.items():
            for number in range(count):
                programs.enter_context(program(hub, f"{service}-{number}"))
        page.goto(f"{hub.url}/#/mesh")
        expect(page.locator(".picture a.node")).to_have_count(301, timeout=120_000)
        expect(page.locator(".labels")).to_contain_text(re.compile("web . 120"))
        expect(page.locator(".node", has_text=": up")).to_have_count(301, timeout=120_000)
        rectangles = "all => all.map((it) => it.getBoundingClientRect().toJSON())"
        boxes = page.locator(".labels text:not(.rate, .named)").evaluate_all(rectangles)
    for at, one in enumerate(boxes):
        assert one["height"] >= 11 and one["bottom"] <= 720
        for other in boxes[:at]:
            is_beside = one["right"] <= other["left"] or other["right"] <= one["left"]
            assert is_beside or one["bottom"] <= other["top"] or other["bottom"] <= one["top"]
