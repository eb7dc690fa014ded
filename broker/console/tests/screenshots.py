#!/usr/bin/env python3
"""Takes screenshots of every page and dialog in light, dark, Chinese and phone layouts, with the traffic of a small shop.

    screenshots.py RAFTMQ DIRECTORY
    WARM_UP_S=240                       the time for which the charts fill; at 300 s, the open transaction becomes a problem

DIRECTORY/docs gets the images for docs/images.
"""

import os
import pathlib
import random
import subprocess
import sys
import time

from harness import SECRET, USER, Browser, Cluster, NameServer, Node, all_pages, order, until

# The screen and the language of each layout.
LAYOUTS = {"light": ("light", "en"), "dark": ("dark", "en"), "chinese": ("light", "zh"), "phone": ("phone", "en")}


class Shop(Cluster):
    """Two name servers and two broker groups of three nodes, without access control. `load` scales the message rates."""

    load = 1
    placement = ["broker-a", "broker-b"]

    def start(self):
        # Broker groups share their users only if they have certificates.
        files = self.directory / "security"
        subprocess.run([self.raftmq, "init-security", f"--directory={files}", "broker,127.0.0.1", "namesrv,127.0.0.1"], check=True, stdout=subprocess.DEVNULL)
        tls = lambda name: [f"--tls-certificate={files}/{name}.crt", f"--tls-key={files}/{name}.key", f"--tls-ca={files}/ca.crt"]
        self.name_servers = [NameServer(self, number, *tls("namesrv")) for number in (1, 2)]
        options = [f"--name-servers={self.endpoint()}", f"--bootstrap-user={USER}:{SECRET}", *tls("broker")]
        self.nodes = {number: Node(self, number, [1, 2, 3], *options) for number in (1, 2, 3)}
        self.here = self.nodes[1]
        until("broker-a", lambda: len(self.voters()) == 3 and self.leader())
        self.there, *_ = [Node(self, number, [1, 2, 3], *options, broker_group="broker-b") for number in (1, 2, 3)]
        until("broker-b", lambda: self.here.get("cluster")["other_broker_groups"] and self.there.get("users")["users"])

    def consume(self, group, topic):
        for node in [self.here, self.there]:
            super().consume(group, topic, node)

    def start_load(self):
        post, nodes = self.here.post, [self.here, self.there]
        post("topics", {"name": "inventory", "queue_count": 4, "broker_groups": self.placement, "settings": {"retention_ms": 86_400_000}})
        post("topics", {"name": "notifications", "queue_count": 2, "broker_groups": self.placement})
        post("topics", {"name": "account-ledger", "settings": {"message_types": ["FIFO"]}})
        post("topics", {"name": "product-catalog", "settings": {"compacted": True}})
        post("topics", {"name": "orders-2025", "settings": {"permission": "READ_ONLY"}})
        post("topics", {"name": "clickstream", "queue_count": 2})
        for hours in [1, 2, 6, 12, 20]:
            post(f"topics/reminders/messages?delay_ms={hours * 3_600_000}", {"cart": 100 + hours})
        post("users", {"name": "warehouse", "secret": {"key": SECRET}})
        post("users/warehouse/policies", {"added": [
            {"resource": "Topic:inventory", "actions": ["Pub", "Sub"], "source_ips": ["10.2.0.0/16"]},
            {"resource": "Group:stock-*", "actions": ["Sub"]},
            {"resource": "Topic:payments", "actions": ["All"], "deny": True},
        ]})
        for group, topic in [("stock-sync", "inventory"), ("mailer", "notifications")]:
            post("groups", {"name": group})
            self.consume(group, topic)
        # These groups fall behind at each peak of the traffic. A limit applies to each broker group.
        for group, rate in [("billing", 9.5), ("stock-sync", 4)]:
            self.here.call("PATCH", f"/v1/groups/{group}", {"settings": {"receive_rate_max": max(1, round(rate * self.load))}})
        # The producers of the HTTP API keep no connection, so this one is for the list of clients.
        options = ["--topic=clickstream", "--rate=2", "--seconds=86400", "--connections=1", "--concurrency=1", "--body-bytes=200"]
        self.run(["bench", "send", f"--endpoint={self.endpoint()}", *options], self.directory / "clickstream.log")
        self.produce(nodes, "orders", 20 * self.load, ["created", "paid", "shipped"], order)
        self.produce(nodes, "inventory", 8 * self.load, ["reserved", "restocked"], lambda number: order(number)["items"][0])
        self.produce(nodes, "notifications", 3 * self.load, ["email", "sms"], lambda number: {"order": number, "template": random.choice(["receipt", "tracking"])})


def open_details(browser):
    """Opens the detail panel of a row, if the page has such rows. Returns whether it has."""
    has_rows = browser.js("((rows) => (rows[2] ?? rows[0])?.click() ?? rows.length)(document.querySelectorAll('main .row-opener'))")
    until("the details", lambda: browser.js("isLoaded()"))
    return has_rows


def take(browser, layout, pages):
    screen, language = LAYOUTS[layout]
    browser.screen(screen)
    browser.open("#/")
    browser.js("localStorage.setItem('language', arguments[0])", language)
    seen = set()
    for name, (address, *_) in pages.items():
        browser.open(address)
        browser.screenshot(f"{name}-{layout}")
        if browser.texts("dialog"):
            continue
        for button in browser.dialogs(seen):
            browser.screenshot(f"dialog-{name}-{button}-{layout}")
        if open_details(browser):
            browser.screenshot(f"{name}-details-{layout}")
    browser.js("dispatchEvent(new CustomEvent('signed-out', { detail: { english: '' } }))")
    browser.screenshot(f"sign-in-{layout}")
    browser.js("localStorage.clear()")


def take_for_docs(browser):
    (browser.screenshots / "docs").mkdir(exist_ok=True)
    browser.screen("light", scale=1.5)
    for name, address in [("overview", "#/"), ("topic", "#/topics/orders"), ("messages", "#/messages?topic=orders")]:
        browser.open(address)
        open_details(browser)
        browser.screenshot(f"console-{name}", whole_page=False)
        (browser.screenshots / f"console-{name}.png").replace(browser.screenshots / "docs" / f"console-{name}.png")


def main(raftmq, screenshots):
    screenshots = pathlib.Path(screenshots)
    with Shop.running(raftmq, 0, screenshots) as shop:
        time.sleep(int(os.environ.get("WARM_UP_S", "240")))
        with Browser(shop, None, screenshots) as browser:
            take_for_docs(browser)
            for layout in LAYOUTS:
                take(browser, layout, all_pages())
    print(f"the screenshots are in {screenshots}")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) == 3 else sys.exit(__doc__)
