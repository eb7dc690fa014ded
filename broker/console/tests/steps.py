"""The steps that several browser tests share, and the clusters that a test starts for itself."""

import subprocess
from contextlib import contextmanager

from harness import SECRET, USER, Cluster, NameServer, Node, until

DIALOG = "dialog.modal"
MESSAGE_ROWS = ".message-results tbody tr"


class OneNode(Cluster):
    """A name server and one node with access control."""

    options = ("--require-auth=true", f"--bootstrap-user={USER}:{SECRET}")

    def start(self):
        self.name_servers = [NameServer(self, 1)]
        self.here = self.nodes[1] = Node(self, 1, [1], f"--name-servers={self.endpoint()}", *self.options)
        until("a leader", self.leader)


class Empty:
    """Leaves a cluster without the sample data."""

    def fill(self, _):
        pass


class EmptyNode(Empty, OneNode):
    """One node without the sample data."""


class TwoBrokerGroups(Empty, Cluster):
    """Two broker groups with access control, whose only nodes are `here` and `there`."""

    def start(self):
        # Broker groups share their users only if they have certificates.
        files = self.directory / "security"
        words = ["init-security", f"--directory={files}", "broker,127.0.0.1", "namesrv,127.0.0.1"]
        subprocess.run([self.raftmq, *words], check=True, stdout=subprocess.DEVNULL)

        def tls(name):
            return [
                f"--tls-certificate={files}/{name}.crt",
                f"--tls-key={files}/{name}.key",
                f"--tls-ca={files}/ca.crt",
            ]

        self.name_servers = [NameServer(self, 1, *tls("namesrv"))]
        options = [f"--name-servers={self.endpoint()}", *OneNode.options, *tls("broker")]
        self.here = self.nodes[1] = Node(self, 1, [1], *options)
        until("broker-a", lambda: self.here.get("users"))
        self.there = Node(self, 1, [1], *options, broker_group="broker-b")
        until("broker-b", lambda: self.here.get("cluster")["other_broker_groups"] and self.there.get("users")["users"])


@contextmanager
def own_cluster(browser, kind):
    """Starts a cluster of the class `kind`, and directs the browser to it."""
    shared = browser.cluster
    with kind.running(shared.raftmq, 0, browser.screenshots / kind.__name__) as cluster:
        browser.cluster = cluster
        try:
            browser.enter(cluster.here)
            yield cluster
        except Exception:
            browser.screenshot(f"failed-{kind.__name__}")
            raise
        finally:
            browser.cluster = shared
            browser.open("#/")


@contextmanager
def signed_in_as(browser, user):
    """Signs in as another user, and afterwards as the admin again."""

    def switch(name):
        browser.open("#/api")
        browser.press("Sign out")
        browser.sign_in(name)
        browser.sees(name, within="header")
        browser.expect_errors("status of 401")

    switch(user)
    try:
        yield
    finally:
        switch(USER)


def open_dialog(browser, button, of=None, **fields):
    browser.press(button, of)
    browser.counts(DIALOG, 1)
    browser.fill(DIALOG, **fields)


def submit(browser):
    until("the enabled button", lambda: browser.texts(f"{DIALOG} [type=submit]:enabled"))
    browser.driver.find_element("css selector", f"{DIALOG} [type=submit]").click()


def confirm(browser):
    """Checks the command of the open dialog, submits it, and waits until it closes."""
    browser.try_command(DIALOG)
    submit(browser)
    until("the end of the dialog", lambda: not browser.texts(DIALOG) or browser.texts(f"{DIALOG} [role=alert]"))
    assert not browser.texts(DIALOG), browser.texts(f"{DIALOG} [role=alert]")


def problem_of(browser, name):
    """Returns the reason why the form rejects the input `name`, or an empty text."""
    return browser.js("document.querySelector(`[name=${arguments[0]}]`).validationMessage", name)


def offered(browser, within="main"):
    """Returns the texts of the enabled actions, including those in closed menus."""
    found = "[...document.querySelectorAll(arguments[0])].map((it) => it.textContent || it.title)"
    return set(browser.js(found, f"{within} button[aria-haspopup=dialog]:enabled"))


def blocked(browser):
    """Returns the text and the reason of each disabled action, as one text."""
    found = "[...document.querySelectorAll(arguments[0])].map((it) => `${it.textContent} ${it.title}`).join()"
    return browser.js(found, "[aria-haspopup]:disabled, [aria-disabled]")


def cells(browser, name, within="main"):
    """Returns the cells of the first row that starts with `name`, by the headings of their columns."""
    script = """((row) => row && Object.fromEntries([...row.cells].map((cell, at) =>
        [row.closest('table').rows[0].cells[at].textContent, cell.innerText.trim()])))(
        [...document.querySelectorAll(`${arguments[1]} tbody tr`)]
            .find((it) => it.cells[0].innerText.trim() === arguments[0]))"""
    return browser.js(script, name, within) or {}


def has_cells(browser, name, expected, within="main"):
    until(f"{expected} in the row {name}", lambda: cells(browser, name, within).items() >= expected.items())


def tiles(browser):
    """Returns the value of each key figure, by its label."""
    return dict(zip(browser.texts(".tile dt"), browser.texts(".tile .value"), strict=False))


def has_tiles(browser, expected):
    until(f"the figures {expected}", lambda: tiles(browser).items() >= expected.items())


def stored_count(node, topic):
    return sum(it["message_count"] for it in node.get(f"topics/{topic}")["queues"])


def subscribe(node, group, topic, **settings):
    """Creates a consumer group, unless it exists, and subscribes it to all messages of a topic."""
    node.status("POST", "groups", fields={"name": group, "settings": settings})
    until("the subscription", lambda: node.post(f"groups/{group}/topics/{topic}", {"start": {"kind": "EARLIEST"}}))


def look_everywhere(browser, name):
    """Checks and saves the current page on each screen."""
    for screen in ("dark", "phone", "light"):
        browser.screen(screen)
        browser.look(f"{name}-{screen}")
