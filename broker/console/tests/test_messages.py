"""Browser tests of the message browser, dead letters, pending messages and the send dialog."""

import base64
import time

from selenium.webdriver.common.keys import Keys

from harness import in_parallel, until

ROWS = ".message-results tbody tr"
BODY = ".message-body pre"
MARKUP = '<img src=x onerror="document.title=1">'

PAGES = {
    "message-topics": ("#/messages", "Choose a topic", "orders"),
    "messages": ("#/messages?topic=orders", "Messages shown", "Load more"),
    "message": ("#/messages?topic=payments&open=0:1", '"payment": 1', "Search complete"),
    "dead-letters": ("#/dead-letters", "fraud-check"),
    "dead-letters-of-group": ("#/dead-letters/fraud-check", "payments", "Redrive all"),
    "no-dead-letters": ("#/dead-letters/shipping", "No dead letters"),
    "pending": ("#/pending", "reminders", "transfers"),
}


def shows(browser, expected):
    """Waits until the rows of the table have these bodies, in this order."""
    until(f"the bodies {expected[:3]}", lambda: browser.texts(f"{ROWS} td:last-child") == expected)


def search(browser, **fields):
    browser.fill("main", **fields)
    command = browser.try_command("main")
    browser.press("Search")
    return command


def open_first(browser):
    browser.js("document.querySelector('.row-opener').focus()")
    browser.driver.switch_to.active_element.send_keys(Keys.ENTER)


def message_search(browser, cluster):
    """Pages through a topic, and searches it in each way."""
    here = cluster.here
    here.post("topics", {"name": "invoices", "queue_count": 3})
    path = "topics/invoices/messages?keys=invoice-{0}&tag={1}&properties.tens={2}"
    ids = [here.post(path.format(it, ["even", "odd"][it % 2], it // 10), f"invoice {it}.".encode())["message_id"] for it in range(60)]
    bodies = lambda numbers: [f"invoice {it}." for it in numbers]
    browser.open("#/messages?search=invoices")
    browser.press("invoices")
    shows(browser, bodies(range(59, 9, -1)))
    browser.sees("Not scanned yet: up to 10")
    browser.press("Load more")
    shows(browser, bodies(range(59, -1, -1)))
    browser.sees("Scanned: 60", "Search complete")
    for by, what, flag, numbers in [
        ("body", "ice 7.", "--body", [7]), ("key", "invoice-8", "--key", [8]), ("tag", "odd", "--filter", range(59, 0, -2)),
        ("property", "tens=2", "--property", range(29, 19, -1)), ("sql", "tens < 1", "--sql", range(9, -1, -1)), ("body", "absent", "--body", []),
    ]:
        assert flag in search(browser, by=by, what=what)
        shows(browser, bodies(numbers))
    browser.press("Filters")
    assert "--oldest-first" in search(browser, by="tag", what="even", order="oldest", **{"from": "2020-01-01T00:00"})
    shows(browser, bodies(range(0, 60, 2)))
    browser.look("messages-search")
    search(browser, by="id", what=ids[5])
    browser.sees("invoice 5.", within=BODY)


def message_detail(browser, cluster):
    """Checks the body views, markup in messages, the link to a message, and the outcome in each consumer group."""
    here = cluster.here
    here.post("topics", {"name": "letters", "queue_count": 1})
    here.post("topics/letters/messages?tag=%3Cb%3E&keys=%3Cb%3E&properties.note=%3Cb%3E", MARKUP.encode())
    here.post("topics/letters/messages", {"id": 1234567890123456708})
    handles = [it["system_properties"]["receipt_handle"] for it in cluster.reader("mailer", "letters")]
    here.post("groups/mailer/topics/letters/ack", {"receipt_handles": handles})
    here.post("groups", {"name": "archiver"})
    here.post("groups/archiver/offsets", {"topic": "letters", "position": {"kind": "LATEST"}, "execute": True})
    browser.open("#/messages?topic=letters")
    open_first(browser)
    for view, text in [("Hex", "7b 22 69 64"), ("Text", '{"id": 1234567890123456708}'), ("JSON", '{\n  "id": 1234567890123456708\n}')]:
        browser.press(view)
        browser.sees(text, within=BODY)
    browser.sees("mailer: Acknowledged", within=".drawer")
    browser.press("History")
    until("the outcomes", lambda: browser.texts(".message-outcome .badge") == ["Skipped by a reset", "Acknowledged"])
    assert browser.texts(".timeline strong") == ["Stored", "Offset reset", "Delivered", "Acknowledged"]
    browser.try_command(".drawer")
    browser.look("message-history")
    address = browser.js("location.hash")
    browser.driver.switch_to.active_element.send_keys(Keys.ESCAPE)
    until("the focus on the row", lambda: browser.js("document.activeElement.matches('.row-opener') && !location.hash.includes('open')"))

    browser.open(address.replace("0%3A1", "0%3A0"))
    browser.sees(MARKUP, within=BODY)
    browser.sees(MARKUP, "<b>", within=ROWS)
    assert not browser.js("document.querySelector('main img, main b, .drawer img, .drawer b')")

    # The second message does not fit on the page of the first one.
    here.post("topics", {"name": "scans", "queue_count": 1})
    for _ in range(2):
        here.post("topics/scans/messages", b"x" * (3 << 20))
    browser.open("#/messages?topic=scans")
    browser.press("Load more")
    browser.counts(ROWS, 2)
    open_first(browser)
    browser.sees("Show all", within=".message-body")


def live_tail(browser, cluster):
    """The tail shows each new match once, consumes nothing, says when it skips, and keeps a bounded number of rows."""
    here = cluster.here
    here.post("topics", {"name": "ticks", "queue_count": 2})
    send = lambda body, tag="shown": here.post(f"topics/ticks/messages?tag={tag}", body.encode())
    send("0")
    browser.open("#/messages?topic=ticks&by=tag&what=shown")
    browser.press("Live tail")
    browser.sees("Live", within=".message-status")
    assert "--follow" in browser.try_command("main")
    for number in range(1, 6):
        send("hidden", "other")
        send(str(number))
    shows(browser, list("543210"))
    browser.look("messages-tail")
    # An open dialog pauses the tail, which then reads 1000 messages and skips the rest.
    browser.press("Send message")
    browser.counts("dialog.modal", 1)
    in_parallel(lambda _: send("burst"), range(1200))
    browser.press("Cancel")
    browser.sees("Messages skipped: ")
    send("last")
    until("the last message", lambda: browser.texts(f"{ROWS}:first-child td:last-child") == ["last"])
    browser.counts(ROWS, 500)
    browser.press("Stop")
    browser.sees("Stopped", within=".message-status")
    assert here.get("topics/ticks")["groups"] == []


def send_message(browser, cluster):
    """Sends a message of each type."""
    here = cluster.here
    for kind, fields, stored in [
        ("FIFO", {"message_group": "cart-7"}, {"message_group": "cart-7"}), ("PRIORITY", {"priority": "1"}, {"priority": 1}),
        ("LITE", {"lite_topic": "chat-7"}, {"lite_topic": "chat-7"}), ("DELAY", {"delay_s": "3600"}, {"message_type": "DELAY"}), ("NORMAL", {}, {}),
    ]:
        name = f"send-{kind.lower()}"
        here.post("topics", {"name": name, "settings": {"message_types": [kind]}, "queue_count": 2})
        browser.open(f"#/messages?topic={name}&by=key&what=none")
        browser.act("Send message", "send_message", body="-1 'by hand'", tag="new", keys="a b", properties="color=red", **fields)
        browser.sees("-1 'by hand'", within=BODY)
        [found] = here.get(f"topics/{name}/messages/find?message_id={browser.texts('.message-id .mono')[0]}")["messages"]
        message = found["message"]
        assert message["system_properties"].items() >= {"tag": "new", "keys": ["a", "b"], **stored}.items(), message
        assert (base64.b64decode(message["body"]), message["user_properties"]) == (b"-1 'by hand'", {"color": "red"}), message


def dead_letters(browser, cluster):
    """Reads why a message is a dead letter, and redrives and purges one, a selection, and all that match a filter."""
    cluster.dead_letters("refunder", "refunds", 30)
    counts = lambda: (cluster.dead_count("refunder"), cluster.here.get("topics/refunds")["queues"][0]["max_offset"])

    def select(*rows):
        for row in rows:
            browser.js("document.querySelectorAll(arguments[0])[arguments[1]].click()", f"{ROWS} [type=checkbox]", row)
        browser.sees(f"{len(rows)} selected")

    browser.open("#/dead-letters")
    browser.press("refunder")
    browser.counts(ROWS, 30)
    open_first(browser)
    browser.sees("In the dead-letter queue", "did not acknowledge it in time", within=".message-outcome")
    browser.act("Purge", "purge_dead_letters", preview="deleted permanently: 1")
    browser.counts(ROWS, 29)
    select(0, 2, 4)
    browser.look("dead-letters-selected")
    command = browser.act("Redrive selected", "redrive_dead_letters", preview="will be redriven: 3")
    browser.counts(ROWS, 26)
    assert counts() == (26, 33) and len(command.split("--offset ")[1].split()[0].split(",")) == 3, (counts(), command)
    select(0, 1)
    browser.act("Purge selected", "purge_dead_letters", preview="deleted permanently: 2")
    browser.counts(ROWS, 24)

    browser.open("#/dead-letters/refunder?to=2020-01-01T00:00:00")
    browser.press("Purge all")
    browser.sees("The search of the table does not apply here", within="dialog.modal")
    browser.press("Cancel")
    browser.open("#/dead-letters/refunder")
    browser.counts(ROWS, 24)

    search(browser, by="origin", what="payments")
    browser.sees("No matches")
    search(browser, by="tag", what="card")
    until("the search", lambda: set(browser.texts(f"{ROWS} .badge")) == {"card"})
    cards, started = len(browser.texts(ROWS)), time.monotonic()
    browser.act("Redrive all", "redrive_dead_letters", preview=f"will be redriven: {cards}", rate="10")
    assert counts() == (24 - cards, 33 + cards) and time.monotonic() - started > 2, counts()
    browser.act("Purge all", "purge_dead_letters", preview=f"deleted permanently: {24 - cards}", tags="wire")
    assert counts() == (0, 33 + cards), counts()


def pending(browser, cluster):
    """Filters and paginates delayed messages, and recalls one."""
    here = cluster.here
    here.post("topics", {"name": "renewals", "settings": {"message_types": ["DELAY"]}})
    ids = in_parallel(lambda it: here.post(f"topics/renewals/messages?delay_ms={(it + 1) * 3_600_000}", b"renew")["message_id"], range(60))
    browser.open("#/pending")
    browser.fill("main", topic="renewals" + Keys.ENTER)
    browser.sees("Every producer has committed", ids[0])
    browser.press("Next")
    browser.counts("tbody tr", 10)
    browser.press("Previous")
    browser.counts("tbody tr", 50)
    browser.act("Recall", "recall_message", of=ids[0])
    browser.open(f"#/messages?topic=renewals&by=id&what={ids[0]}")
    browser.sees("was recalled before it was due", within=".drawer")


PARTS = [message_search, message_detail, live_tail, send_message, dead_letters, pending]
