"""Tests the topic pages, and the lists that the broker searches, sorts and pages."""

from urllib.parse import quote

from harness import SECRET, TOPICS, until

PAGES = {
    "topics": ("#/topics", "orders", "tenant-00000-events"),
    "topic": ("#/topics/orders?queues=each", "billing", "shipping", "72 h", "Then until consumed", "Next offset", "UTC"),
}


def lists(browser, cluster):
    """Checks pagination, incremental search and sorting."""
    for address, count in [("#/topics", TOPICS), ("#/groups", TOPICS // 10)]:
        browser.open(address)
        for typed, row_count in [("tenant-", min(count, 50)), ("0001", 10), ("7", 1), ("x", 0)]:
            browser.driver.find_element("name", "search").send_keys(typed)
            browser.counts("tbody tr", row_count)
        browser.sees("No name contains “tenant-00017x”")
    browser.open("#/topics?search=tenant-")
    browser.press("Next")
    browser.sees(f"51–100 of {TOPICS:,}", "tenant-00050-events")
    browser.press("Previous")
    browser.sees("1–50 of", "tenant-00000-events")
    browser.press("Name")
    browser.sees(f"tenant-{TOPICS - 1:05}-events", within="tbody tr:first-child")
    cluster.here.post("topics/tenant-00099-events/messages", b"the only one")
    browser.press("Messages")
    browser.sees("tenant-00099-events", within="tbody tr:first-child")
    browser.open(browser.js("location.hash"))
    assert browser.texts("th[aria-sort=descending]") == ["Messages"], "the address does not restore the order"
    # The browser sorts this table, and must keep the order when it refreshes the rows.
    browser.open("#/topics/orders")
    assert browser.texts("[aria-label=Subtotals] td:last-child") == ["4"]
    browser.press("Each queue")
    queues = lambda: browser.texts("[aria-label=Queues] td:first-child")
    reverse = queues()[::-1]
    browser.press("Queue")
    browser.js("document.querySelector('[aria-label=Queues]').isOld = true")
    until("a refresh", lambda: not browser.js("document.querySelector('[aria-label=Queues]').isOld"))
    assert len(reverse) == 4 and queues() == reverse, queues()


def topics(browser, cluster):
    """Creates a topic of each type, then updates and deletes one."""
    here = cluster.here
    for kind in ["fifo", "priority", "lite", "delay", "normal"]:
        browser.open("#/topics")
        browser.act("Create topic", "create_topic", name=f"made-{kind}", type=kind, queues="2")
        assert here.get(f"topics/made-{kind}")["topic"]["settings"]["message_types"] == [kind.upper()]
        browser.sees(f"made-{kind}", within="h1")
    here.post("topics/made-normal/messages", b"the only one")
    command = browser.act("Edit", "update_topic", preview="will expire immediately: 0", rate="500", queues="3", retention="90", unit="60000")
    assert "--retention 90m" in command, command
    topic = here.get("topics/made-normal")["topic"]
    assert topic["queue_count"] == 3
    assert topic["settings"].items() >= {"send_rate_max": 500, "retention_ms": 5_400_000}.items()
    browser.sees("500/s", "90 min", "Set for this topic")
    command = browser.act("Edit", "update_topic", preview="no message is lost", unit="until-consumed", size="0.00001")
    assert "--max-size 10B --retention until-consumed" in command, command
    browser.sees("Then until consumed", "10 B per broker group", "has reached its size limit")
    browser.screenshot("topic-full")
    browser.act("Edit", "update_topic", preview="will expire immediately: 0", rate="", size="", unit="3600000")
    browser.sees("72 h", "Then until consumed")
    assert not here.get("topics/made-normal")["topic"]["settings"].get("until_consumed")
    browser.act("Delete", "delete_topic", preview="will be deleted: 1.", name="made-normal")
    assert here.status("GET", "topics/made-normal") == 404
    # The command line must not treat this name as an option.
    browser.open("#/topics")
    assert browser.act("Create topic", "create_topic", name="--queues").endswith(" -- --queues")
    command = browser.act("Edit", "update_topic", preview="will expire immediately: 0", retention="90", unit="60000")
    assert command.index("--execute") < command.index(" -- "), command
    browser.act("Delete", "delete_topic", preview="will be deleted: 0.", name="--queues")


def destinations(browser, cluster):
    """Follows a JMS queue, whose name needs escaping everywhere, from its creation through a dead letter to its deletion."""
    here, name = cluster.here, '/shop/a:b  ?#%2F"<x>\\ Köln 订单'
    group = f"%QUEUE%{name}"
    topic_path, group_path = (quote(it, safe="") for it in (name, group))
    shown_fields = lambda: browser.js("[...document.querySelectorAll('dialog [name]')].filter((it) => it.checkVisibility()).map((it) => it.name)")
    browser.open("#/topics")
    browser.press("Create topic")
    browser.fill("dialog", name=name, type="jms-queue")
    assert shown_fields() == ["name", "type"], shown_fields()
    browser.look("jms-create")
    browser.press("Cancel")
    browser.act("Create topic", "create_topic", name=name, type="jms-queue")
    browser.sees(name, within="h1")
    browser.sees("JMS queue", within=".page-header")
    assert browser.texts("[aria-label=Priorities] td:first-child") == [str(it) for it in range(10)]
    browser.press("Edit")
    assert shown_fields() == ["size", "rate", "permission", "deduplication"], shown_fields()
    browser.look("jms-edit")
    browser.press("Cancel")
    browser.act("Edit", "update_topic", rate="500")
    browser.act("Send message", "send_message", body="a parcel")
    browser.sees(name, "a parcel", within="dialog")
    browser.open(f"#/topics/{topic_path}")
    browser.look("jms-queue")

    browser.press("Settings of the consumer group")
    browser.sees(group, within="h1")
    command = browser.act("Edit", "update_group", attempts="1", delays="0.5, 30")
    assert "--backoff 500ms,30s" in command, command
    browser.sees("500 ms, 30 s", "Priorities")
    browser.look("jms-group")
    browser.screen("phone")
    browser.look("jms-group-phone")
    browser.screen("light")
    assert "--backoff default" in browser.act("Edit", "update_group", delays="")
    assert "backoff" not in here.get(f"groups/{group_path}")["group"]["settings"]
    until("a dead letter", lambda: not cluster.receive(group_path, topic_path) and cluster.dead_count(group) == 1)
    browser.press("Dead letters")
    browser.sees("a parcel")
    browser.act("Redrive all", "redrive_dead_letters", preview="will be redriven: 1")

    here.post("users", {"name": "courier", "secret": {"key": SECRET}})
    browser.open("#/users")
    browser.act("Add policy", "update_policies", of="courier", pattern=name)
    until("the policy", lambda: here.status("POST", f"topics/{topic_path}/messages", fields=b"{}", keys=f"courier:{SECRET}") == 200)
    here.call("DELETE", "/v1/users/courier")

    browser.open("#/topics")
    browser.act("Create topic", "create_topic", name="/shop/prices", type="jms-topic")
    browser.sees("JMS topic", within=".page-header")
    browser.open("#/topics?search=%2Fshop%2F")
    browser.counts("tbody tr", 2)
    browser.look("jms-list")
    kinds = browser.texts("tbody .badge")
    browser.fill("main", search='#%2f"<x>\\ KÖLN')
    browser.counts("tbody tr", 1)
    browser.press(name)
    browser.act("Delete", "delete_topic", preview="will be deleted", name=name)
    assert here.status("GET", f"topics/{topic_path}") == 404
    assert kinds == ["JMS queue", "JMS topic"], kinds


def internal_topics(browser, cluster):
    """Checks that internal topics have their own list, and do not count as topics."""
    browser.open("#/topics")
    assert "%DLQ%" not in browser.texts("tbody")[0]
    until("equal counts", lambda: cluster.here.get("overview")["topic_count"] == cluster.here.get("topics")["total_count"])
    browser.press("Internal")
    browser.sees("%DLQ%fraud-check", within="tbody")
    assert "tenant-00000-events" not in browser.texts("tbody")[0]


PARTS = [lists, internal_topics, topics, destinations]
