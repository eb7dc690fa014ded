"""Tests that the pages say what they do not know: without a broker group, a quorum, or their own node."""

import re
import signal
import time

from harness import Cluster, all_pages, measured, until
from steps import (
    DIALOG,
    Empty,
    TwoBrokerGroups,
    cells,
    confirm,
    has_cells,
    has_tiles,
    look_everywhere,
    offered,
    open_dialog,
    own_cluster,
    submit,
    subscribe,
)

PAGES = {}

MISSING = "This page is incomplete, because broker group broker-b is missing"
# The texts that claim to know all broker groups.
CLAIMS = re.compile(
    r"No lag|caught up|Unused|No members|No dead letters|Every producer|No delayed|No consumer|No deleted"
)


class ThreeNodes(Empty, Cluster):
    """Three nodes without data, which a test may stop or remove."""


def fill_both_broker_groups(cluster):
    """Lets `far-reader` lag only in broker-b, and `wide-reader` in both broker groups."""
    here = cluster.here
    for topic, place, count in [("near", "broker-a", 3), ("far", "broker-b", 7)]:
        here.post("topics", {"name": topic, "queue_count": 1, "broker_groups": [place]})
        subscribe(here, "wide-reader", topic)
        for _ in range(count):
            until("a send", lambda topic=topic: here.post(f"topics/{topic}/messages", b"waiting"))
    subscribe(here, "far-reader", "far")
    here.post("topics", {"name": "spread", "queue_count": 1, "broker_groups": ["broker-a", "broker-b"]})
    subscribe(here, "spread-reader", "spread")
    until("a team", lambda: here.post("teams", {"name": "remote", "prefix": "fa"}))


def missing_broker_group(browser, _):
    """Kills one of two broker groups with access control, and checks the figures of every page."""
    with own_cluster(browser, TwoBrokerGroups) as cluster:
        fill_both_broker_groups(cluster)
        browser.open("#/groups")
        has_cells(browser, "wide-reader", {"Lag": "10"})
        cluster.there.kill()
        has_cells(browser, "wide-reader", {"Lag": "≥ 3", "Status": "Unknown"})
        has_cells(browser, "far-reader", {"Lag": "Unknown", "Status": "Unknown", "Dead letters": "Unknown"})

        for address in [
            "",
            "topics",
            "topics/spread",
            "deleted-topics",
            "groups",
            "groups/far-reader",
            "groups/wide-reader",
            "subscriptions",
            "messages",
            "messages?topic=spread",
            "dead-letters",
            "pending",
            "clients",
            "nodes",
            "teams",
            "audit",
        ]:
            browser.open(f"#/{address}")
            browser.sees(MISSING)
            assert not CLAIMS.search(browser.texts("main")[0]), (address, browser.texts("main"))
            assert "0" not in [it.split()[0] for it in browser.texts(".tile .value") if address != "clients"], address
            browser.look(f"partial-{address or 'overview'}")

        browser.open("#/groups/far-reader")
        has_tiles(browser, {"Lag": "Unknown", "Time lag": "Unknown", "Members": "Unknown"})
        browser.sees("Diagnosis", "A broker group is missing")
        assert "no backlog" not in browser.texts("main")[0] and not browser.texts(".plot .line")
        look_everywhere(browser, "partial-group")
        browser.open("#/topics/spread")
        open_dialog(browser, "Purge")
        browser.sees("does not include broker group broker-b", "will be deleted: at least 0.", within=DIALOG)
        look_everywhere(browser, "partial-preview")
        browser.press("Cancel")

        browser.open("#/groups/wide-reader")
        open_dialog(browser, "Reset offsets", to="latest")
        submit(browser)
        browser.sees("Messages skipped: ", within=DIALOG)
        confirm(browser)
        browser.open("#/")
        browser.sees("a broker group is missing", within=".empty")
        cluster.there.start()
        has_cells(browser, "far-reader", {"Lag": "7"})
        until("a complete page", lambda: MISSING not in browser.texts("main")[0])


def stale_pages(browser, _):
    """Freezes the node of each page, then kills it, and follows a link to another node."""
    with own_cluster(browser, ThreeNodes) as cluster:
        node = cluster.follower()
        others = {f"http://{it.http}/" for it in cluster.nodes.values() if it is not node}
        slowest_ms = 0
        until("all addresses", lambda: len(node.get("overview")["http_addresses"]) == 3)
        browser.open("#/api", node.http)
        until("the stored addresses", lambda: browser.js("localStorage.getItem('http-addresses')"))

        def is_marked(address):
            browser.sees("This page is stale.", f"Node {node.name} has not responded", within=".stale-notice")
            links = browser.js("[...document.querySelectorAll('.stale-notice a')].map((it) => it.href)")
            assert set(links) == {it + address for it in others}, links

        for address in sorted({re.match(r"#/[\w-]*", page[0])[0] for page in all_pages().values()}):
            browser.open(address, node.http)
            node.process.send_signal(signal.SIGSTOP)
            begun = time.monotonic()
            try:
                is_marked(address)
                slowest_ms = max(slowest_ms, 1000 * (time.monotonic() - begun))
                if address == "#/":
                    assert not browser.js("document.querySelector('.health').checkVisibility()")
                    look_everywhere(browser, "stale")
            finally:
                node.process.send_signal(signal.SIGCONT)
            browser.counts(".stale-notice .notice", 0)
        measured("console_marks_stale_page_ms", slowest_ms)

        browser.open("#/topics", node.http)
        node.kill()
        is_marked("#/topics")
        browser.press("Sign out")
        browser.sees("Signing out has failed", within=".toast")
        browser.press(cluster.here.name)
        browser.sees(f"Connected to {cluster.here.name}", within="header")
        browser.sees("No topics yet")
        browser.expect_errors("net::ERR_")


def without_quorum(browser, _):
    """Checks that dead nodes have no known progress without a leader, and that nothing offers to remove them."""
    with own_cluster(browser, ThreeNodes) as cluster:
        browser.open("#/nodes")
        for number in (2, 3):
            cluster.nodes[number].kill()
        has_cells(browser, "broker-a-2", {"Status": "Down", "Entries behind": "Unknown"})
        assert not offered(browser)
        browser.screenshot("no-quorum")
        browser.open("#/")
        browser.sees("Outage", "This page is incomplete, because broker group broker-a is missing")
        has_tiles(browser, {"Topics": "Unknown", "Consumer groups": "Unknown"})
        assert not any(it in browser.texts("main")[0] for it in ("No lag", "No consumer groups", "First steps"))
        browser.screenshot("no-quorum-overview")
    browser.tolerate_errors("status of 503")


def own_node_removed(browser, _):
    """Removes the node that serves the console, and continues on another one."""
    with own_cluster(browser, ThreeNodes) as cluster:
        here = cluster.here
        browser.open("#/nodes")
        open_dialog(browser, "Remove", of=here.name, name=here.name)
        confirm(browser)
        browser.sees("Node removed", within="h1")
        look_everywhere(browser, "own-node-removed")
        other = cluster.nodes[2]
        until("two members", lambda: [it["node_id"] for it in other.get("cluster")["members"]] == [2, 3])
        browser.press(other.name)
        browser.sees("2 of 2 nodes up")
        assert not cells(browser, here.name)
        browser.sees("Degraded", f"Node not member: {here.name}")
        browser.look("after-removal")
    browser.tolerate_errors("status of 503")


PARTS = [missing_broker_group, stale_pages, without_quorum, own_node_removed]
