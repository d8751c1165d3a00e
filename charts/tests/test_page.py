"""The page of the playground and of `kubectl ringmaster view`, in Chromium: what it shows, to whom, and that it stays calm."""

import copy
import json
import os
import re
import shutil
import socket

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright
from support import PATIENCE_S, ask, running_playground

# Without these, Chromium looks for its makers' servers at every start.
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-quic", "--disable-sync"]
expect.set_options(timeout=PATIENCE_S * 1_000)


@pytest.fixture(scope="module")
def playground():
    with running_playground() as playground:
        yield playground


@pytest.fixture(scope="module")
def browser():
    program = os.environ.get("CHROMIUM") or shutil.which("chromium")
    assert program, "CHROMIUM names no browser, and there is no chromium"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=QUIET)
        yield browser
        browser.close()


@pytest.fixture
def open_page(browser, playground):
    """Opens the playground's page, and fails if it says anything to the console. With a picture, it shows that one instead of the live one."""
    pages, said = [], []

    def open_it(picture=None, url=None, **options):
        page = browser.new_page(**options)
        pages.append(page)
        page.on("console", lambda message: said.append(message.text))
        page.on("pageerror", lambda error: said.append(str(error)))
        if picture:
            page.route("**/picture.json", lambda route: route.fulfill(json=picture))
        page.goto(url or f"http://127.0.0.1:{playground.ports.page}")
        page.wait_for_selector("main:not([hidden])")
        return page

    yield open_it
    for page in pages:
        page.close()
    # Some tests have the server fail.
    assert [text for text in said if "Failed to load resource" not in text] == []


@pytest.fixture
def picture(playground):
    """The cluster as it is: tests change what they are about."""
    return json.loads(ask(playground.ports.page, "/picture.json"))


def write(port, key, value):
    """As a cluster client does: it goes where it is sent."""
    with socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S) as client:
        client.sendall(f"SET {key} {value}\r\n".encode())
        reply = client.recv(1_000).decode()
    if reply.startswith("-MOVED "):
        return write(int(reply.split(":")[-1]), key, value)
    assert reply == "+OK\r\n"


def many_shards(picture, count):
    """The first shard again and again."""
    picture = copy.deepcopy(picture)
    status, seen = picture["status"], picture["members"]
    of_first = [member for member in status["members"] if member["shard"] == 0]
    status["members"], picture["members"], picture["slots"] = [], {}, []
    for shard in range(count):
        first, end = shard * 16_384 // count, (shard + 1) * 16_384 // count
        picture["slots"].append({"shard": shard, "first": first, "last": end - 1})
        for member in of_first:
            name = f"{member['name']}-{shard}"
            status["members"].append({**member, "name": name, "shard": shard})
            picture["members"][name] = seen[member["name"]]
    return picture


def busy(picture):
    """One member is lost, one is replaced, and slots move."""
    picture = copy.deepcopy(picture)
    status = picture["status"]
    lost, replaced, spare = status["members"][0], status["members"][1], copy.deepcopy(status["members"][1])
    lost["state"] = "Absent"
    spare |= {"name": "spare", "role": "Spare", "state": "Syncing", "lag": 2_048}
    status["members"].append(spare)
    sync = {"bytesDone": 40 << 20, "bytesTotal": 100 << 20, "bytesPerSecond": 10 << 20}
    picture["members"]["spare"] = {**picture["members"][replaced["name"]], "inSync": False, "sync": sync}
    waiting = {"reason": "NodeCordoned", "waitingFor": "spare to sync: 40%"}
    status["replacing"] = [{"member": replaced["name"], "spare": "spare", **waiting}]
    status["moves"] = [{"slots": "100-2000", "from": 0, "to": 1, "percent": 30, "secondsLeft": 4}]
    picture["nodes"][0]["cordoned"] = True
    picture["missing"] = ["Some things are missing."]
    picture["traffic"] = {
        "rates": {"requests": 1_234_567, "hits": 750, "misses": 250},
        "curves": {
            "": {"lookupsPerSecond": 1_000.2, "hitRatio": 0.8, "estimates": [0.7, 0.875, 0.9], "isWarming": True},
            "shop": {"lookupsPerSecond": 1, "hitRatio": 0.5, "estimates": None, "isWarming": True},
        },
    }
    return picture


def test_a_drain_is_seen_from_its_beginning_to_its_end(open_page, playground):
    page = open_page()
    expect(page.locator("#verdict")).to_contain_text("Settled")
    expect(page.locator("#shards tr")).to_have_count(3)
    node = page.locator(".node", has=page.get_by_role("heading", name="node1"))
    expect(node.locator(".member")).not_to_have_count(0)
    playground.command("cordon", "node1")
    expect(node).to_have_class(re.compile("cordoned"))
    expect(page.locator("#changes")).to_contain_text("replaces")
    expect(node).to_contain_text("no members")
    expect(page.locator("#changes")).to_have_text("Nothing.")
    expect(page.locator("#notes")).to_contain_text("was retired")
    playground.command("uncordon", "node1")
    expect(node).not_to_have_class(re.compile("cordoned"))


def test_the_longest_write_is_told(open_page, playground):
    page = open_page()
    told = page.locator("#figures div", has_text="longest write").locator("dd")
    expect(told).to_have_text("–")
    write(playground.port, "greeting", "hello")
    expect(told).to_have_text(re.compile(r"^(< 1|\d+) ms$"))


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 800, 1_280])
def test_everybody_can_read_it(open_page, picture, scheme, width):
    for shown in (picture, busy(picture), many_shards(picture, 20)):
        page = open_page(shown, color_scheme=scheme, viewport={"width": width, "height": 800})
        wide = page.evaluate("document.documentElement.scrollWidth")
        assert wide <= width, "the page is wider than its window"
        found = Axe().run(page)
        assert found.violations_count == 0, found.generate_report()


def test_text_of_users_stays_text(open_page, picture):
    text = "<img src=x onerror=alert(1)><b>bold</b>"
    picture = busy(picture)
    picture |= {
        "name": text,
        "address": text,
        "missing": [text],
        "notes": [{"at": "2026-01-31T02:00:00Z", "text": text}],
    }
    status = picture["status"]
    picture["traffic"]["curves"][text] = picture["traffic"]["curves"][""]
    status["members"][0] |= {"node": text, "zone": text, "misplaced": text}
    status["replacing"][0] |= {"member": text, "reason": text, "waitingFor": text}
    for condition in status["conditions"]:
        condition |= {"reason": text, "message": text}
    page = open_page(picture)
    assert page.get_by_text(text).count() >= 10
    assert page.locator("main img, main b b, header img").count() == 0


def test_what_is_the_same_stays_where_it_is(open_page, picture):
    page = open_page(picture)
    name = picture["status"]["members"][-1]["name"]
    page.evaluate(
        """name => {
            const member = document.querySelector(`.member[data-key="${name}"] span:nth-child(2)`);
            getSelection().selectAllChildren(member);
            window.mutations = 0;
            new MutationObserver((all) => (window.mutations += all.length)).observe(document.querySelector("#zones"),
                {subtree: true, childList: true, attributes: true, characterData: true});
        }""",
        name,
    )
    changed = busy(picture)
    page.route("**/picture.json", lambda route: route.fulfill(json=changed))
    expect(page.locator("#changes")).to_contain_text("replaces")
    assert page.evaluate("getSelection().toString()").startswith(name)
    seen = page.evaluate("window.mutations")
    # Two more pictures of the same.
    for _ in range(2):
        with page.expect_response("**/picture.json"):
            pass
    assert page.evaluate("window.mutations") == seen


def test_a_silent_server_is_told(open_page, picture):
    page = open_page(picture)
    page.route("**/picture.json", lambda route: route.fulfill(status=500, body="no"))
    expect(page.get_by_role("alert")).to_contain_text("This page is out of date")


def test_buckets_are_shown_if_there_are_any(open_page, picture):
    expect(open_page(picture).get_by_role("heading", name="Buckets")).to_be_hidden()
    picture["buckets"] = [{"name": "shop", "keys": 1_200, "usedBytes": 3 << 20, "memoryBytes": 256 << 20}]
    expect(open_page(picture).locator("#buckets tr > *")).to_have_text(["shop", "1,200", "3.0 MiB", "256 MiB"])


def test_traffic_is_shown_with_a_curve_where_there_is_enough(open_page, picture):
    expect(open_page(picture).locator("#curves")).to_have_text("No recent lookups.")
    page = open_page(busy(picture))
    for name, figure in [("requests per second", "1,234,567"), ("hit ratio", "75.0%")]:
        expect(page.locator("#figures div", has_text=name).locator("dd")).to_have_text(figure)
    expect(page.get_by_role("img", name="half: 70.0%, now: 80.0%, 2×: 87.5%, 4×: 90.0%")).to_be_visible()
    expect(page.locator("#curves figure", has_text="Bucket shop")).to_contain_text("Too little traffic")
    expect(page.get_by_text("Still warming up")).to_have_count(1)


def test_a_healthy_cluster_that_grows_shows_no_outage_and_no_red_shard(open_page, picture):
    picture = many_shards(picture, 20)
    status = picture["status"]
    status["shards"] |= {"wanted": 21, "serving": 20, "summary": "20/21"}
    status["members"].append({**status["members"][0], "name": "new", "shard": 20, "state": "Starting"})
    page = open_page(picture)
    expect(page.locator("#figures div", has_text="shards served").locator("dd")).to_have_text("20/20")
    expect(page.locator("#figures")).to_contain_text("scaling to 21")
    expect(page.locator("#shards .bad")).to_have_count(0)
    styles = [badge.get_attribute("style") for badge in page.locator("#shards .shard").all()]
    hues = [float(re.search(r"([\d.]+)\)", style)[1]) for style in styles]
    assert len(set(hues)) == 21
    assert all(120 < hue < 320 for hue in hues), hues


def test_keys_are_measured_only_once_their_section_is_open(open_page, playground):
    write(playground.port, "<b>large</b>", "x" * 5_000)
    url = playground.wait_for_line(r"^live page: (\S+)$")[1]
    page = open_page(url=url, viewport={"width": 400, "height": 800})
    assert not page.evaluate("performance.getEntries().some((entry) => entry.name.endsWith('top.json'))")
    expect(page.locator("#top-tables")).to_have_text("Measuring…")
    page.get_by_text("Who uses the cache").click()
    expect(page.get_by_role("region", name="Largest keys")).to_contain_text('"<b>large</b>"')
    expect(page.locator("#prefixes span").first).to_have_text('"<b>large</b>"')
    assert page.locator("#prefixes i").first.bounding_box()["width"] > 100
    assert page.evaluate("document.documentElement.scrollWidth") <= 400
    assert Axe().run(page).response["violations"] == []
