"""Tests the consumer group pages."""

PAGES = {
    "groups": ("#/groups", "billing", "tenant-00000-sync"),
    "group": ("#/groups/billing", "orders", "127.0.0.1:", "Connected", "Time lag"),
}


def groups(browser, cluster):
    """Creates and updates a group, resets its offsets to each kind of position, and deletes it."""
    here = cluster.here
    browser.open("#/groups")
    browser.act("Create consumer group", "create_group", name="archive", attempts="5", fifo=True)
    assert here.get("groups/archive")["group"]["settings"].items() >= {"max_attempts": 5, "fifo": True}.items()
    browser.act("Edit", "update_group", rate="200", attempts="9")
    assert here.get("groups/archive")["group"]["settings"].items() >= {"max_attempts": 9, "receive_rate_max": 200}.items()
    for title, paused in [("Pause", True), ("Resume", False)]:
        browser.act(title, "update_group")
        assert here.get("groups/archive")["group"]["settings"]["paused"] == paused
        browser.sees("Resume" if paused else "Pause")
    cluster.receive("archive", "payments")
    [queue] = here.get("groups/archive")["progress"]
    # A queue names its broker group only if the cluster has several.
    offset_fields = ["offset", "broker_group"] if queue["broker_group"] else ["offset"]
    browser.press("Reset offsets")
    for to, extra in [("earliest", []), ("time", ["at"]), ("offset", offset_fields)]:
        browser.fill("dialog", to=to)
        shown = browser.js("[...document.querySelectorAll('dialog [name]')].filter((it) => it.checkVisibility()).map((it) => it.name)")
        assert shown == ["topic", "queue", "to", *extra], shown
    browser.press("Cancel")
    queue_key = "queue " + f"{queue['broker_group']}:0".lstrip(":")
    for offset, place in [(0, {"to": "earliest"}), (3, {"to": "latest"}), (1, {"to": "offset", "offset": "1", "queue": queue_key}), (0, {"to": "time", "at": "2020-01-01T00:00"})]:
        command = browser.act("Reset offsets", "reset_offset", preview="New offset", topic="payments", **place)
        assert [it["next_offset"] for it in here.get("groups/archive")["progress"]] == [offset], place
        # Without a queue, the dialog resets the offsets in all broker groups, and so must its command.
        assert ("--queue 0" in command) if "queue" in place else ("--broker-group" not in command), command
    here.post("groups/archive/offsets", {"topic": "orders", "position": {"kind": "LATEST"}, "execute": True})
    browser.open("#/groups")
    browser.open("#/groups/archive")
    browser.sees("orders")
    browser.press("Reset offsets")
    for topic, count in [("orders", 4), ("payments", 1)]:
        browser.fill("dialog", topic=topic)
        assert browser.js("document.querySelectorAll('dialog [name=queue] option:enabled').length") == 1 + count, topic
    browser.press("Cancel")
    browser.act("Delete", "delete_group", preview="payments", name="archive")
    assert here.status("GET", "groups/archive") == 404


def subscriptions(browser, cluster):
    """Subscribes a group to a topic before any consumer runs, and deletes the subscription."""
    cluster.here.post("groups", {"name": "audit"})
    browser.open("#/groups/audit")
    browser.act("Create subscription", "create_subscription", topic="payments", start="earliest")
    browser.sees("payments\t3", within="[aria-label=Subscriptions]")
    browser.look("group-subscribed")
    browser.act("Delete subscription", "delete_subscription", of="payments", preview="no longer count", name="payments")
    assert not cluster.here.get("groups/audit")["progress"]


def failed_consumer(browser, cluster):
    """Checks how the pages show a consumer that has failed a message and left."""
    cluster.fail_delivery("courier", "waybills")
    for address in ["#/groups?search=courier", "#/groups/courier", "#/topics/waybills"]:
        browser.open(address)
        browser.sees("No members", within=".badge.warning")
    browser.open("#/groups?search=shipping")
    assert browser.texts("tbody td")[1:3] == ["Active", "1"], browser.texts("tbody td")
    browser.open("#/messages?topic=waybills&open=0:0")
    browser.press("History")
    # Only a push consumer states that it has failed a message.
    browser.sees("Invisible time changed", "invisible until", within=".timeline")


PARTS = [groups, subscriptions, failed_consumer]
