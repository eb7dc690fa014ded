"""Tests that a send or a search has the effect that the page shows."""

from harness import until
from steps import (
    DIALOG,
    MESSAGE_ROWS,
    blocked,
    confirm,
    look_everywhere,
    offered,
    open_dialog,
    problem_of,
    stored_count,
    submit,
)

PAGES = {}

# Lets the next send reach the broker, and then loses its response.
LOSE_NEXT_RESPONSE = """
const realFetch = window.fetch;
window.fetch = async (url, options) => {
  const response = await realFetch(url, options);
  if (options.method !== 'POST') return response;
  window.fetch = realFetch;
  throw new TypeError('Failed to fetch');
};
"""


def send_to_shown_topic(browser, cluster):
    """Types another topic, starts the live tail, and sends a message."""
    for name in ("left-topic", "right-topic"):
        cluster.here.post("topics", {"name": name, "queue_count": 1})
    browser.open("#/messages?topic=left-topic")
    browser.fill("main", topic=" right-topic ")
    browser.press("Live tail")
    browser.sees("right-topic", within=".breadcrumbs")
    browser.sees("Live", within=".message-status")
    browser.act("Send message", "send_message", body="to the right")
    assert [stored_count(cluster.here, it) for it in ("left-topic", "right-topic")] == [0, 1]


def duplicate_sends(browser, cluster):
    """Repeats a send whose response was lost, and sends a duplicate to a topic that deduplicates by a property."""
    cluster.here.post("topics", {"name": "receipts", "settings": {"deduplication_property": "receipt"}})
    browser.open("#/topics/receipts")
    open_dialog(browser, "Send message", body="once")
    browser.driver.execute_script(LOSE_NEXT_RESPONSE)
    submit(browser)
    browser.sees("may or may not have taken effect", within=f"{DIALOG} [role=alert]")
    submit(browser)
    browser.sees("was not stored again", within=".toast")
    assert stored_count(cluster.here, "receipts") == 1

    browser.open("#/topics/receipts")
    open_dialog(browser, "Send message", body="first", properties="receipt=7\nreceipt=8")
    assert problem_of(browser, "properties") == "The property “receipt” is entered twice."
    browser.fill(DIALOG, properties="receipt=7")
    confirm(browser)
    browser.open("#/topics/receipts")
    open_dialog(browser, "Send message", body="second", properties="receipt=7")
    submit(browser)
    browser.sees("Not stored: a duplicate", within=f"{DIALOG} [role=alert]")
    browser.screenshot("send-duplicate")
    assert stored_count(cluster.here, "receipts") == 2


def tombstones(browser, cluster):
    """Deletes a key from a compacted topic."""
    here = cluster.here
    here.post("topics", {"name": "prices", "queue_count": 1, "settings": {"compacted": True}})
    for key in ("paddle", "rope"):
        here.post(f"topics/prices/messages?keys={key}", f"price of {key}".encode())
    browser.open("#/topics/prices")
    assert "Purge" not in offered(browser) and "Send a tombstone to delete a key" in blocked(browser)
    open_dialog(browser, "Send message", tombstone=True, keys="paddle")
    look_everywhere(browser, "send-tombstone")
    assert "message send prices '' --key paddle" in browser.try_command(DIALOG)
    confirm(browser)
    browser.open("#/messages?topic=prices")
    browser.sees("price of rope")
    assert "price of paddle" not in browser.texts("main")[0]


def impossible_actions(browser, cluster):
    """Checks that an action that must fail is disabled with its reason."""
    here = cluster.here
    here.post("topics", {"name": "wires", "settings": {"message_types": ["TRANSACTION"]}})
    here.post("topics", {"name": "sealed", "settings": {"permission": "READ_ONLY"}})
    here.post("topics", {"name": "crates", "settings": {"destination_kind": "DESTINATION_KIND_QUEUE"}})
    for address, action, reason in [
        ("#/topics/wires", "Send message", "only transactional messages"),
        ("#/messages?topic=wires", "Send message", "only transactional messages"),
        ("#/topics/sealed", "Send message", "allows no sends"),
        ("#/groups/%25QUEUE%25crates", "Delete", "belongs to a JMS queue"),
        ("#/topics/%25DLQ%25fraud-check", "Purge", "on the Dead letters page"),
    ]:
        browser.open(address)
        assert action not in offered(browser) and reason in blocked(browser), (address, blocked(browser))
    browser.press("Actions", of="%DLQ%fraud-check")
    look_everywhere(browser, "blocked-menu-item")


def forgiving_search(browser, cluster):
    """Finds a pasted ID and the key of a delayed message, rejects an empty time range, and recalls the message once."""
    cluster.here.post("topics", {"name": "alarms", "settings": {"message_types": ["DELAY"]}})
    sent = cluster.here.post("topics/alarms/messages?keys=alarm-7&delay_ms=3600000", b"wake up")
    browser.open("#/messages?topic=alarms")
    browser.fill("main", by="id", what=f"  {sent['message_id']} ")
    browser.press("Search")
    browser.sees("wake up", within=".drawer")

    for address in ("#/audit", "#/messages?topic=alarms&by=key&what=alarm-7&from=2099-01-01T00:00"):
        browser.open(address)
        browser.fill("main", **{"from": "2021-01-01T00:00", "to": "2020-01-01T00:00"})
        assert problem_of(browser, "to") == "The end time must be later than the start time."
    browser.sees("No matches")
    browser.fill("main", to="")
    browser.try_command("main")
    browser.press("Search")
    browser.sees("Delayed", within=MESSAGE_ROWS)

    browser.js("document.querySelector('.row-opener').click()")
    browser.act("Recall", "recall_message")
    # No row may remain that offers the recall again. Only its ID finds a recalled message.
    browser.sees("No matches")
    browser.open(f"#/messages?topic=alarms&by=id&what={sent['message_id']}")
    until("the details", lambda: browser.js("isLoaded()"))
    browser.sees("was recalled before it was due", within=".drawer")
    assert not offered(browser, ".drawer")


PARTS = [send_to_shown_topic, duplicate_sends, tombstones, impossible_actions, forgiving_search]
