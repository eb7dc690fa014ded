"""Tests the pages for lag, clients, pause and reset with the official gRPC, remoting and JMS consumers behind them."""

from urllib.parse import quote

from drivers import Driver
from harness import kill, until
from steps import (
    DIALOG,
    EmptyNode,
    confirm,
    has_cells,
    has_tiles,
    open_dialog,
    own_cluster,
    submit,
    subscribe,
)

PAGES = {}


def set_paused(browser, is_paused):
    open_dialog(browser, "Pause" if is_paused else "Resume")
    confirm(browser)
    browser.sees("Resume" if is_paused else "Pause", within=".page-header")


def reset(browser, to, expected):
    open_dialog(browser, "Reset offsets", to=to)
    submit(browser)
    # The counts are upper bounds unless the broker knows that the group has no filter.
    until(expected, lambda: expected in browser.texts(DIALOG)[0].replace("up to ", ""))
    confirm(browser)


def operate(browser, group, protocol, send, received):
    """Follows a running consumer through a pause, a reset that skips its backlog, and one that replays the topic."""
    page = f"#/groups/{quote(group, safe='')}"

    def has_received(bodies):
        until(f"the bodies {bodies}", lambda: received() == sorted(bodies))
        has_tiles(browser, {"Lag": "0"})

    send("a")
    browser.open(page)
    has_received("a")
    has_tiles(browser, {"Members": "1"})
    browser.sees("Connected", within="[aria-label=Members]")
    browser.open("#/clients?role=CONSUMER")
    browser.sees(protocol, group, within="[aria-label=Clients] tbody tr")
    browser.look(f"clients-{protocol}")

    browser.open(page)
    set_paused(browser, True)
    send("bc")
    has_tiles(browser, {"Lag": "2"})
    browser.look(f"paused-{protocol}")
    browser.open("#/groups")
    has_cells(browser, group, {"Status": "Paused", "Lag": "2"})
    assert received() == ["a"], received()
    browser.open(page)
    set_paused(browser, False)
    has_received("abc")

    set_paused(browser, True)
    send("de")
    has_tiles(browser, {"Lag": "2"})
    reset(browser, "latest", "Messages skipped: 2. Messages delivered again: 0.")
    set_paused(browser, False)
    send("f")
    has_received("abcf")
    reset(browser, "earliest", "Messages skipped: 0. Messages delivered again: 6.")
    has_received("abcf" + "abcdef")


def rocketmq_consumer(browser, cluster, protocol, driver):
    cluster.here.post("topics", {"name": "events", "queue_count": 1})
    subscribe(cluster.here, "listeners", "events")
    driver.do("consumer", id="c", name_server=cluster.endpoint(), group="listeners", topic="events", kind="push")

    def send(bodies):
        for body in bodies:
            cluster.here.post("topics/events/messages", body.encode())

    operate(browser, "listeners", protocol, send, lambda: driver.bodies("c"))


def grpc_consumer(browser, _):
    """Also tells the failure of a push consumer from a simple consumer that asks for more time."""
    with own_cluster(browser, EmptyNode) as cluster:
        driver = Driver(cluster, "java")
        rocketmq_consumer(browser, cluster, "gRPC", driver)

        cluster.here.post("topics", {"name": "jobs", "queue_count": 1})
        cluster.here.post("topics/jobs/messages", b"job")
        for kind in ("push", "simple"):
            subscribe(cluster.here, kind, "jobs", backoff={"delays_ms": [3_600_000]})
            driver.do(
                "consumer",
                id=kind,
                name_server=cluster.endpoint(),
                group=kind,
                topic="jobs",
                kind=kind,
                failures={"job": 1},
            )
        [message] = until(
            "a message", lambda: driver.do("receive", id="simple", count=1, invisible_ms=60_000)["messages"]
        )
        driver.do("change_invisible", id="simple", handle=message["handle"], invisible_ms=3_600_000)
        until("the failure", lambda: cluster.here.get("groups/push")["total"]["retry_count"] == 1)
        browser.open("#/messages?topic=jobs&open=0:0")
        browser.sees("push: Retrying", "simple: Invisible time changed", within=".drawer")
        browser.press("History")
        failed, extended = browser.texts(".message-outcome .timeline")
        assert "Failed" in failed and "retry at" in failed, failed
        assert "Invisible time changed" in extended and "Failed" not in extended, extended
        browser.look("history-failed-and-extended")


def remoting_consumer(browser, _):
    with own_cluster(browser, EmptyNode) as cluster:
        rocketmq_consumer(browser, cluster, "Remoting", Driver(cluster, "classic-java", "5.5.1"))


def jms_consumer(browser, _):
    with own_cluster(browser, EmptyNode) as cluster:
        cluster.here.post("topics", {"name": "tasks", "settings": {"destination_kind": "DESTINATION_KIND_QUEUE"}})
        driver = Driver(cluster, "jms", "--commands")
        driver.do("producer", id="p", topic="tasks")
        driver.do("consumer", id="c", topic="tasks")

        def send(bodies):
            for body in bodies:
                driver.do("send", id="p", bodies=[body])

        operate(browser, "%QUEUE%tasks", "AMQP", send, lambda: driver.bodies("c"))


def command_line_consumer(browser, cluster):
    """Checks that `raftmq message receive --follow` continues after a pause."""
    here = cluster.here
    here.post("topics", {"name": "bulletins", "queue_count": 1})
    subscribe(here, "followers", "bulletins")
    cluster.consume("followers", "bulletins")
    process = cluster.processes[-1]
    browser.open("#/groups/followers")
    has_tiles(browser, {"Members": "1"})
    set_paused(browser, True)
    here.post("topics/bulletins/messages", b"news")
    has_tiles(browser, {"Lag": "1"})
    set_paused(browser, False)
    has_tiles(browser, {"Lag": "0"})
    assert process.poll() is None
    kill(process)


PARTS = [grpc_consumer, remoting_consumer, jms_consumer, command_line_consumer]
