"""Tests that the dialogs for dead letters say what then happens."""

from harness import in_parallel, until
from steps import DIALOG, MESSAGE_ROWS, confirm, has_cells, look_everywhere, offered, open_dialog, submit, subscribe

PAGES = {}

# Closes the dialog as soon as it reports the first batch.
CANCEL_AFTER_FIRST_BATCH = """
const dialog = document.querySelector('dialog.modal');
const cancel = dialog.querySelector('.dialog-footer button');
new MutationObserver(() => /purged: [1-9]/.test(dialog.textContent) && cancel.click())
  .observe(dialog, { childList: true, subtree: true });
"""


def exhaust(cluster, group, topic, count):
    """Receives without acknowledging until the group has `count` dead letters."""
    until("dead letters", lambda: not cluster.receive(group, topic) and cluster.dead_count(group) == count)


def restored_dead_letters(browser, cluster):
    """Deletes a dead-letter topic, restores it as the dialog has promised, and empties it."""
    cluster.dead_letters("claims", "damages", 5)
    browser.open("#/topics/%25DLQ%25claims")
    promise = "will be deleted: 5. You can restore it under Deleted topics for 24 h."
    browser.act("Delete", "delete_topic", preview=promise, name="%DLQ%claims")
    assert cluster.dead_count("claims") == 0
    browser.press("Deleted topics")
    browser.act("Restore", "undelete_topic", of="%DLQ%claims")
    browser.open("#/dead-letters/claims")
    browser.counts(MESSAGE_ROWS, 5)
    browser.act("Purge all", "purge_dead_letters", preview="deleted permanently: 5")
    browser.open("#/topics?internal=true&search=claims")
    has_cells(browser, "%DLQ%claims", {"Messages": "0", "Size": "0 B"})
    browser.open("#/topics/%25DLQ%25claims")
    assert browser.texts(".tile .value")[0] == "0"


def many_dead_letters(browser, cluster):
    """Pages through 1,200 dead letters, purges the newest 100 by their tag, and cancels a purge of the others."""
    here = cluster.here
    here.post("topics", {"name": "parcels", "queue_count": 1})
    subscribe(here, "sorter", "parcels", max_attempts=1)
    for tag, count, total in [("old", 1100, 1100), ("new", 100, 1200)]:
        in_parallel(lambda _, tag=tag: here.post(f"topics/parcels/messages?tag={tag}", b"parcel"), range(count))
        exhaust(cluster, "sorter", "parcels", total)

    browser.open("#/dead-letters/sorter")
    browser.js("document.querySelector(arguments[0]).click()", f"{MESSAGE_ROWS} [type=checkbox]")
    top_of = "document.querySelectorAll(arguments[0])[arguments[1]].getBoundingClientRect().top"
    for count in range(50, 600, 50):
        browser.js("document.querySelector('.table-footer button').scrollIntoView({ block: 'center' })")
        top = browser.js(top_of, MESSAGE_ROWS, count - 1)
        browser.press("Load more")
        browser.sees(f"Messages shown: {count + 50}", within=".message-status")
        assert abs(browser.js(top_of, MESSAGE_ROWS, count - 1) - top) < 2, f"the view moved after {count} rows"
    browser.sees("1 selected")

    browser.open("#/dead-letters/sorter")
    browser.act("Purge all", "purge_dead_letters", preview="deleted permanently: 100", tags="new", rate="1000")
    assert cluster.dead_count("sorter") == 1100

    open_dialog(browser, "Purge all", rate="10")
    submit(browser)
    browser.sees("deleted permanently: 1,100", within=DIALOG)
    browser.driver.execute_script(CANCEL_AFTER_FIRST_BATCH)
    submit(browser)
    browser.sees("Stopped · Dead letters purged: 10", within=".toast")
    assert cluster.dead_count("sorter") == 1090
    browser.screenshot("purge-stopped", whole_page=False)


def undeliverable_dead_letters(browser, cluster):
    """Checks that a redrive names the dead letters whose topic was deleted."""
    cluster.dead_letters("closer", "accounts", 3)
    cluster.here.call("DELETE", "/v1/topics/accounts", {"execute": True})
    browser.open("#/dead-letters/closer")
    open_dialog(browser, "Redrive all")
    submit(browser)
    left = "because their topic was deleted, has moved or is compacted: 3"
    browser.sees("will be redriven: 0", left, within=DIALOG)
    look_everywhere(browser, "redrive-undeliverable")
    confirm(browser)
    browser.sees(left, within=".toast")
    browser.open("#/dead-letters/closer")
    browser.js("document.querySelector(arguments[0]).click()", f"{MESSAGE_ROWS} [type=checkbox]")
    browser.press("Redrive selected")
    browser.sees("will be redriven: 0", within=DIALOG)
    confirm(browser)
    browser.sees("redriven: 0 · Dead letters that cannot be redriven", within=".toast")
    assert cluster.dead_count("closer") == 3


def dead_letters_of_a_deleted_group(browser, cluster):
    """Checks that no redrive is offered until the consumer group exists again."""
    cluster.dead_letters("auditor", "ledgers", 2)
    cluster.here.call("DELETE", "/v1/groups/auditor", {"execute": True})
    browser.open("#/dead-letters/auditor")
    browser.sees("This consumer group was deleted")
    browser.counts(MESSAGE_ROWS, 2)
    assert offered(browser) == {"Purge all"}, offered(browser)
    browser.js("document.querySelector(arguments[0]).click()", f"{MESSAGE_ROWS} [type=checkbox]")
    assert offered(browser) == {"Purge selected"}, offered(browser)
    look_everywhere(browser, "dead-letters-of-deleted-group")
    subscribe(cluster.here, "auditor", "ledgers")
    browser.open("#/dead-letters/auditor")
    browser.act("Redrive all", "redrive_dead_letters", preview="will be redriven: 2")
    assert cluster.dead_count("auditor") == 0


def outcomes_after_redrive(browser, cluster):
    """Redrives a message for one group, and checks that the other groups keep their outcomes."""
    here = cluster.here
    cluster.dead_letters("first-bank", "cheques", 1)
    [message] = cluster.reader("good-bank", "cheques")
    handles = [message["system_properties"]["receipt_handle"]]
    here.post("groups/good-bank/topics/cheques/ack", {"receipt_handles": handles})
    cluster.reader("second-bank", "cheques")
    browser.open("#/messages?topic=cheques&open=0:0")
    browser.press("History")
    browser.act("Dead-letter", "dead_letter_message", of="second-bank", preview="Deliveries so far: 1")
    assert cluster.dead_count("second-bank") == 1
    here.post("dead-letters/first-bank/redrive", {"execute": True})
    for group in ("good-bank", "second-bank"):
        assert not cluster.receive(group, "cheques")
    expected = ["first-bank: Waiting", "good-bank: Acknowledged", "second-bank: In the dead-letter queue"]
    browser.open("#/messages?topic=cheques&open=0:0")
    until(f"{expected}", lambda: browser.texts(".drawer .key-values .row .badge") == expected)
    browser.press("History")
    browser.sees("did not acknowledge it in time", "A consumer or an operator rejected it", within=".drawer")
    look_everywhere(browser, "history-after-redrive")


PARTS = [
    restored_dead_letters,
    many_dead_letters,
    undeliverable_dead_letters,
    dead_letters_of_a_deleted_group,
    outcomes_after_redrive,
]
