"""Tests the actions on the data of a topic: retention, purge, deletion and restore, transactions and subscriptions."""

from harness import until
from steps import (
    DIALOG,
    cells,
    confirm,
    has_cells,
    has_tiles,
    look_everywhere,
    open_dialog,
    problem_of,
    stored_count,
    submit,
    subscribe,
)

PAGES = {
    "deleted-topics": ("#/deleted-topics", "old-coupons", "Restorable until"),
    "subscriptions": ("#/subscriptions", "billing", "orders"),
    "lite-topic": ("#/topics/chats", "chat-1", "Last send"),
}


def topic_with(node, name, tags, **settings):
    """Creates a topic with one queue, and sends a message for each of `tags`."""
    node.post("topics", {"name": name, "queue_count": 1, "settings": settings})
    for tag in tags:
        node.post(f"topics/{name}/messages?tag={tag}", b"x" * 100)


def retention_at_creation(browser, cluster):
    """Creates topics with a retention, and rejects a rate limit that is out of range."""
    for name, fields, option, settings in [
        ("kept-briefly", {"retention": "90", "unit": "60000"}, "90m", {"retention_ms": 5_400_000}),
        ("kept-until-consumed", {"unit": "until-consumed"}, "until-consumed", {"until_consumed": True}),
    ]:
        browser.open("#/topics")
        assert f"--retention {option}" in browser.act("Create topic", "create_topic", name=name, **fields)
        assert cluster.here.get(f"topics/{name}")["topic"]["settings"].items() >= settings.items()
    open_dialog(browser, "Edit", rate="99999999999")
    assert problem_of(browser, "rate") == "Enter a number from 0 to 4,294,967,295."


def lite_settings(browser, cluster):
    """Creates a LITE topic in a chosen broker group, changes its limits, and opens one of its lite topics."""
    here = cluster.here
    browser.open("#/topics")
    browser.act("Create topic", "create_topic", name="rooms", type="lite", lite_max="50", placement="broker-a")
    browser.sees("0 of at most 50", "Pinned")
    command = browser.act("Edit", "update_topic", preview="will expire immediately: 0", lite_max="60", lite_hours="2")
    assert "--max-lite-topics 60 --lite-expiration 2h" in command, command
    settings = here.get("topics/rooms")["topic"]["settings"]
    assert settings.items() >= {"lite_topics_max": 60, "lite_expiration_ms": 7_200_000}.items(), settings
    here.post("topics/rooms/messages?lite_topic=room-7", b"anybody there")
    has_cells(browser, "room-7", {"Messages": "1"})
    has_tiles(browser, {"Lite topics": "1"})
    browser.press("room-7")
    browser.sees("anybody there")


def purge_and_restore(browser, cluster):
    """Purges a topic, and restores deleted topics under their own name and under another one."""
    here = cluster.here
    topic_with(here, "drafts", "abc")
    browser.open("#/topics/drafts")
    browser.act("Purge", "purge_messages", preview="will be deleted: 3. This cannot be undone.", name="drafts")
    has_tiles(browser, {"Messages": "0"})

    here.post("topics/drafts/messages", b"kept")
    here.call("DELETE", "/v1/topics/drafts", {"execute": True})
    for address in ("#/messages?topic=drafts", "#/topics/drafts"):
        browser.open(address)
        browser.sees("The topic drafts was deleted, and can still be restored.", within="[role=alert]")
        assert "topic create" not in browser.texts("main")[0]
    browser.screenshot("deleted-topic")
    open_dialog(browser, "Restore", of="drafts")
    confirm(browser)
    has_tiles(browser, {"Messages": "1"})
    browser.expect_errors("status of 404")

    here.call("DELETE", "/v1/topics/drafts", {"execute": True})
    here.post("topics", {"name": "drafts"})
    browser.open("#/deleted-topics")
    open_dialog(browser, "Restore", of="drafts", name="drafts")
    assert browser.texts(f"{DIALOG} [type=submit]:disabled"), "the name is in use"
    browser.fill(DIALOG, name="older-drafts")
    assert "topic undelete drafts --as older-drafts" in browser.try_command(DIALOG)
    confirm(browser)
    assert [stored_count(here, it) for it in ("drafts", "older-drafts")] == [0, 1]


def transactions(browser, cluster):
    """Commits one open transaction, and rolls back another."""
    for topic, button, count in [("deposits", "Commit", 1), ("withdrawals", "Roll back", 0)]:
        cluster.here.post("topics", {"name": topic, "settings": {"message_types": ["TRANSACTION"]}})
        cluster.begin_transaction(topic)
        [transaction] = cluster.here.get(f"transactions?topic={topic}")["transactions"]
        browser.open(f"#/pending?topic={topic}")
        browser.act(button, "resolve_transaction", of=transaction["transaction_id"])
        browser.sees("Every producer has committed or rolled back.")
        assert stored_count(cluster.here, topic) == count


def filtered_reset(browser, cluster):
    """Previews a reset for a group with a tag filter, and copies the offsets of another group."""
    here = cluster.here
    topic_with(here, "colors", ["red"] * 5 + ["blue"] * 22)
    subscribe(here, "red-only", "colors")

    def consume():
        query = "count=32&wait_ms=5000&filter.type=TAG&filter.expression=red"
        messages = here.post(f"groups/red-only/topics/colors/receive?{query}")["messages"]
        handles = [it["system_properties"]["receipt_handle"] for it in messages]
        here.post("groups/red-only/topics/colors/ack", {"receipt_handles": handles})
        return len(messages)

    assert consume() == 5
    until("the end of the queue", lambda: here.get("groups/red-only")["total"]["lag_count"] == 0)
    browser.open("#/groups/red-only")
    open_dialog(browser, "Reset offsets", to="earliest")
    submit(browser)
    browser.sees("Messages delivered again: up to 27.", within=DIALOG)
    look_everywhere(browser, "reset-upper-bound")
    confirm(browser)
    assert consume() == 5

    subscribe(here, "copier", "colors")
    browser.open("#/groups/copier")
    browser.act("Reset offsets", "reset_offset", preview="Messages skipped: ", to="group", source_group="red-only")
    browser.open("#/subscriptions")
    has_cells(browser, "copier", {"Topic": "colors", "Lag": "0"})
    browser.open("#/groups/red-only")
    browser.act("Forget unused filters", "forget_filters", of="colors", preview="will be forgotten: ")


def disk_holders(browser, cluster):
    """Checks that the disk usage names every group that keeps the same messages."""
    topic_with(cluster.here, "backlog", "abcde")
    groups = ["lagger-1", "lagger-2", "lagger-3"]
    for group in groups:
        subscribe(cluster.here, group, "backlog")
    cluster.here.post("topics/backlog/messages", bytes(1 << 20))
    browser.open("#/nodes")
    expected = [*groups, "only when all these groups are past it"]
    until("all groups", lambda: all(it in cells(browser, "backlog").get("Kept for", "") for it in expected))
    look_everywhere(browser, "disk-holders")


def time_zones(browser, cluster):
    """Checks that a time input names the UTC offset of its own date."""
    browser.driver.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Europe/Berlin"})
    try:
        browser.open("#/groups/billing")
        open_dialog(browser, "Reset offsets", to="time")
        for month, zone, hour in [("01", "UTC+1", 11), ("07", "UTC+2", 10)]:
            browser.fill(DIALOG, at=f"2025-{month}-15T12:00")
            browser.sees(f"Time ({zone})", f"--to 2025-{month}-15T{hour}:00:00", within=DIALOG)
    finally:
        browser.driver.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ""})


def long_names(browser, cluster):
    """Checks that a name of 64 characters leaves the figures on the screen of a phone."""
    name = "w" * 64
    topic_with(cluster.here, name, "a")
    subscribe(cluster.here, name, name)
    browser.screen("phone")
    overflow = """[...document.querySelectorAll('tbody tr')].filter((it) => it.textContent.includes(arguments[0]))
        .map((it) => it.querySelector('.numeric:not(.wide-only)').getBoundingClientRect().right > innerWidth)"""
    for address in ["groups?search=www", "topics?search=www", f"topics/{name}", f"groups/{name}", "subscriptions"]:
        browser.open(f"#/{address}")
        browser.look(f"long-{address[:10]}")
        assert set(browser.js(overflow, name)) == {False}, address


PARTS = [
    retention_at_creation,
    lite_settings,
    purge_and_restore,
    transactions,
    filtered_reset,
    disk_holders,
    time_zones,
    long_names,
]
