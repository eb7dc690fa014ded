"""Tests starting and cancelling a move, in a cluster of its own with two broker groups."""

import time

from harness import until
from steps import TwoBrokerGroups, blocked, has_tiles, offered, own_cluster, tiles

PAGES = {}


class Archive(TwoBrokerGroups):
    """Has a topic of 16 MiB in the first broker group."""

    def fill(self, _):
        self.here.post("topics", {"name": "archive", "queue_count": 2, "broker_groups": ["broker-a"]})
        for _ in range(64):
            self.here.post("topics/archive/messages", bytes(256 << 10))

    def placement_of(self, topic):
        return self.here.get(f"topics/{topic}")["topic"]["broker_groups"]


def start_move(browser, **fields):
    """Previews the move of `archive` from broker-a to broker-b, and starts it. Returns the displayed command."""
    browser.press("Move", of="archive")
    browser.counts("dialog.modal", 1)
    for box in browser.driver.find_elements("css selector", "dialog [name=targets]"):
        box.click()
    browser.fill("dialog.modal", **fields)
    assert "--execute" not in browser.try_command("dialog.modal")
    browser.press("Preview")
    browser.sees("broker-a", "broker-b", "16 MiB", "Broadcasting remoting consumers", within="dialog .preview")
    assert not browser.cluster.here.get("cluster/moves")["moves"], "the preview started a move"
    browser.look("move-preview")
    command = browser.try_command("dialog.modal")
    browser.press("Start move")
    browser.counts("dialog", 0)
    return command


def moves(browser, cluster):
    """Starts a slow move and cancels it, and then completes a move."""
    with own_cluster(browser, Archive) as own:
        browser.open("#/topics/archive")
        command = start_move(browser, rate="0.01")
        assert "topic move archive --to broker-b --rate 10486B --execute" in command, command
        browser.sees("broker-a → broker-b", "Copying")
        until("blocked actions", lambda: not {"Move", "Purge", "Delete"} & offered(browser))
        assert blocked(browser).count("The topic is moving") == 3, blocked(browser)
        browser.look("moving")
        assert "topic move archive --cancel" in browser.act("Cancel move", "move_topic", of="archive")
        until("the end of the move", lambda: not own.here.get("cluster/moves")["moves"])
        assert own.placement_of("archive") == ["broker-a"]
        # The rate covers the last 10 s, and must not include the sends that filled the topic.
        until("an idle topic", lambda: own.here.get("topics/archive/stats").get("sent_per_second") == 0)
        assert "--rate" not in start_move(browser)
        until("the new placement", lambda: own.placement_of("archive") == ["broker-b"] and not own.here.get("cluster/moves")["moves"])
        moved_ms = 1000 * time.time()

        def is_sampled():
            assert tiles(browser)["Produced"] in ("0 msg/s", "–"), tiles(browser)
            samples = own.here.get("topics/archive/traffic")["samples"]
            return sum(it["time_ms"] > moved_ms and "sent_per_second" in it for it in samples) >= 3

        until("samples after the move", is_sampled)
        has_tiles(browser, {"Messages": "64", "Produced": "0 msg/s"})


PARTS = [moves]
