"""Tests the overview with its charts, and the node list."""

import re
import time

from selenium.webdriver import ActionChains, Keys

from harness import measured, until

PAGES = {
    "overview": ("#/", "3 of 3 nodes up", "broker-a-", "Leader", "Send latency p99", "p99.9", "Throughput"),
    "nodes": ("#/nodes", "broker-a-1", "Leader", "Follower", "Disk usage of broker-a", "Kept for"),
}


def charts(browser, cluster):
    """Checks that the pointer and the keyboard read the broker's samples from a chart, and that a range changes its axis."""
    browser.open("#/")
    until("a line", lambda: browser.js("document.querySelector('.plot .line')?.getAttribute('d').split('L').length > 3"))
    plot = browser.driver.find_element("css selector", ".plot")
    selected = lambda: browser.js("((it) => it.hidden ? null : Date.parse(it.querySelector('time').dateTime))(document.querySelector('.tooltip'))")
    plot.send_keys(Keys.END)
    last = selected()
    plot.send_keys(Keys.ARROW_LEFT)
    assert time.time() - 60 < selected() / 1000 < last / 1000 <= time.time(), (selected(), last)
    assert re.search(r"UTC.*Produced\s+[\d.]+/s\s+Consumed\s+[\d.]+/s", browser.texts(".tooltip")[0], re.S), browser.texts(".tooltip")
    browser.look("chart-tooltip")
    plot.send_keys(Keys.ESCAPE)
    assert selected() is None
    ActionChains(browser.driver).move_to_element(plot).perform()
    assert selected() < last
    browser.press("24 h")
    labels = lambda: browser.js("[...document.querySelectorAll('.plot .time')].map((it) => it.textContent)")
    until("an axis of whole hours", lambda: len(labels()) > 2 and all(re.fullmatch(r"\d\d:00", it) for it in labels()))
    assert "range=86400000" in browser.js("location.hash")


def node_load(browser, cluster):
    """Checks the zone and the load of each node, and the time of the last backup."""
    browser.open("#/nodes")
    matches = lambda pattern: sum(bool(re.search(pattern, row)) for row in browser.texts("tbody tr"))
    until("the load of each node", lambda: matches(r"zone-\d\s+[\d.]+%\s+[\d.,]+ [MG]iB") == 3)
    until("the rate of the leader", lambda: matches(r"(?s)Leader.*iB\s+[1-9][\d.,]*/s") == 1)
    browser.sees("No backup")
    cluster.command("backup", "create", str(cluster.directory / "backups"))
    browser.sees("Last backup")


def nodes(browser, cluster):
    """Transfers leadership, then removes a node that has joined."""
    def started(number):
        node = cluster.add(number)
        until(f"node {number}", lambda: node.status("GET", "openapi.json"))
        return node

    def has_voters(numbers):
        until(f"the voters {numbers}", lambda: set(cluster.voters()) == numbers)
        browser.counts("[aria-label^=Nodes] tbody tr", len(numbers))

    browser.open("#/nodes")
    chosen = cluster.follower()
    browser.act("Make leader", "transfer_leader", of=chosen.name)
    until("the chosen leader", lambda: cluster.leader() is chosen)
    until("its row", lambda: any(re.match(rf"{chosen.name}\s+Up\s+Leader", row) for row in browser.texts("tbody tr")))
    added = started(4)
    has_voters({1, 2, 3, 4})
    browser.act("Remove", "remove_node", preview="keep a copy", of=added.name, name=added.name)
    has_voters({1, 2, 3})
    added.kill()


def failover(browser, cluster):
    """Kills the leader while the overview is open on another node, then kills the node that serves the page."""
    # The sample transaction is a problem once it has been pending for five minutes.
    cluster.here.call("DELETE", "/v1/topics/transfers", {"execute": True})
    if cluster.leader() is cluster.here:
        cluster.here.post("cluster/leader", {"to_node_id": cluster.follower().number})
    old = until("another leader", lambda: cluster.leader() is not cluster.here and cluster.leader())
    browser.open("#/")
    browser.sees(old.name, within=".server.leader")
    browser.sees("3 of 3 nodes up", within=".health.ok")
    browser.js("window.isSamePage = true")
    old.kill()
    begun = time.monotonic()
    browser.sees("2 of 3 nodes up", f"Node unreachable: {old.name}", within=".health.warning")
    browser.sees(old.name, within=".server.down")
    until("the new leader on the page", lambda: (new := cluster.leader()) and new.name in "".join(browser.texts(".server.leader")))
    measured("console_shows_new_leader_ms", 1000 * (time.monotonic() - begun))
    browser.look("overview-after-kill")
    old.start()
    browser.sees("3 of 3 nodes up")
    assert browser.js("window.isSamePage")
    browser.open("#/", old.http)
    old.kill()
    browser.sees("This node is not responding", within="[role=alert]")
    old.start()
    # The session is valid on every node, and survives a restart.
    browser.sees("3 of 3 nodes up")
    browser.counts(".stale-notice .notice", 0)
    browser.expect_errors("ERR_CONNECTION", "ERR_EMPTY_RESPONSE", "status of 401", "status of 503")


PARTS = [charts, node_load, nodes, failover]
