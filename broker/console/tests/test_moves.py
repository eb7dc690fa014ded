"""Tests starting and cancelling a move, in a cluster of its own with two broker groups."""

import subprocess

from harness import SECRET, USER, Cluster, NameServer, Node, until

PAGES = {}


class TwoBrokerGroups(Cluster):
    """Two broker groups of one node each, and a topic of 16 MiB in the first."""

    def start(self):
        # Broker groups share their users only if they have certificates.
        files = self.directory / "security"
        subprocess.run([self.raftmq, "init-security", f"--directory={files}", "broker,127.0.0.1", "namesrv,127.0.0.1"], check=True, stdout=subprocess.DEVNULL)
        tls = lambda name: [f"--tls-certificate={files}/{name}.crt", f"--tls-key={files}/{name}.key", f"--tls-ca={files}/ca.crt"]
        self.name_servers = [NameServer(self, 1, *tls("namesrv"))]
        options = [f"--name-servers={self.endpoint()}", "--require-auth=true", f"--bootstrap-user={USER}:{SECRET}", *tls("broker")]
        self.here = Node(self, 1, [1], *options)
        until("broker-a", lambda: self.here.get("users"))
        there = Node(self, 1, [1], *options, broker_group="broker-b")
        until("broker-b", lambda: self.here.get("cluster")["other_broker_groups"] and there.get("users")["users"])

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
    with TwoBrokerGroups.running(cluster.raftmq, 0, browser.screenshots / "moves") as own:
        browser.cluster = own
        try:
            browser.enter(own.here)
            browser.open("#/topics/archive")
            command = start_move(browser, rate="0.01")
            assert "topic move archive --to broker-b --rate 10486B --execute" in command, command
            browser.sees("broker-a → broker-b", "Copying")
            browser.look("moving")
            assert "topic move archive --cancel" in browser.act("Cancel move", "move_topic", of="archive")
            until("the end of the move", lambda: not own.here.get("cluster/moves")["moves"])
            assert own.placement_of("archive") == ["broker-a"]
            assert "--rate" not in start_move(browser)
            until("the new placement", lambda: own.placement_of("archive") == ["broker-b"])
        finally:
            browser.cluster = cluster
            browser.open("#/")


PARTS = [moves]
