#!/usr/bin/env python3
"""Tests the console in a browser, against three broker processes with access control and under load.

    check.py RAFTMQ AXE.js DIRECTORY [PART...]      runs the named parts (default: all); saves screenshots in DIRECTORY
    TOPICS=200                                      the number of topics (default: 10,000); every tenth has a group

A part also fails on any unexpected error in the browser's JavaScript console.
"""

import base64
import gzip
import os
import pathlib
import re
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from selenium.webdriver import ActionChains, Keys

from harness import OTHER_NAME, SCREENS, SECRET, Browser, Cluster, Node, in_parallel, until

TOPICS = int(os.environ.get("TOPICS", "10000"))
# The address of each page, and texts that it must show.
PAGES = {
    "overview": ("#/", "3 of 3 nodes up", "broker-a-", "Send latency", "highest"),
    "topics": ("#/topics", "orders", "tenant-00000-events"),
    "topic": ("#/topics/orders", "billing", "shipping", "Next offset"),
    "groups": ("#/groups", "billing", "tenant-00000-sync"),
    "group": ("#/groups/billing", "orders", "127.0.0.1:", "connected", "highest"),
    "messages": ("#/messages?topic=orders", '"currency": "EUR"', "Load more"),
    "message": ("#/messages?topic=payments&by=key&what=payment-1", '"payment": 1', "also in %DLQ%fraud-check"),
    "dead-letters": ("#/dead-letters", "fraud-check"),
    "dead-letters-of-group": ("#/dead-letters/fraud-check", "sent to payments"),
    "no-dead-letters": ("#/dead-letters/shipping", "None."),
    "pending": ("#/pending", "reminders", "transfers"),
    "nodes": ("#/nodes", "broker-a-1", "leader", "follower"),
    "users": ("#/users", "checkout", "Topic:orders"),
    "api": ("#/api", "/v1/topics/{topic}/messages"),
}
# The non-fatal failures that the current part has recorded.
wrong = []


def measured(name, value):
    """Prints a measurement, which benchmarks/limits.sh compares with its limit."""
    print(f"measured {name} {value:.1f}")


def look(browser, name):
    browser.screenshot(name)
    wrong.extend(f"{name}: {fault}" for fault in browser.faults())


def dialogs(browser, seen):
    """Opens each dialog of the page in turn and yields its button text. Skips the buttons in `seen`."""
    for text in browser.texts("main button[aria-haspopup=dialog]"):
        if text not in seen:
            seen.add(text)
            browser.press(text)
            yield text
            browser.js("document.querySelector('dialog').close()")
            browser.counts("dialog", 0)


def pages(browser, cluster):
    """Checks each page on a wide screen in light mode and on a phone in dark mode, and each dialog on the phone."""
    seen = set()
    for name, (address, *texts) in PAGES.items():
        browser.open(address)
        browser.sees(*texts)
        if name in ("overview", "group"):
            browser.counts(".plots svg:has(circle)", 2)
        if name == "message":
            browser.press("Show history")
            browser.sees("stored as a dead letter")
        for screen in SCREENS:
            browser.screen(screen)
            look(browser, f"{name}-{screen}")
        for button in dialogs(browser, seen):
            look(browser, f"dialog-{button.lower().replace(' ', '-')}")
        browser.screen("wide")
    assert len(seen) > 15, seen


def chinese(browser, cluster):
    """Checks that no page or dialog has English text, except code and the terms that Chinese admins use."""
    outside_code = "//body//text()[not(ancestor::code or ancestor::pre or ancestor::noscript or ancestor::*[@lang][1][@lang='en'])]"
    terms = r"Leader|Tag|Key|Access key|Secret key|All, Pub.*"

    def check(name):
        texts = browser.js("""((found) => Array.from({ length: found.snapshotLength }, (_, at) => found.snapshotItem(at).data))(
            document.evaluate(arguments[0], document, null, XPathResult.ORDERED_NODE_SNAPSHOT_TYPE))""", outside_code)
        english = [it for it in texts if re.search(r"^[A-Z][a-z]+\b|\b[a-z]+ [a-z]+\b", it) and it.isascii() and not re.fullmatch(terms, it)]
        wrong.extend(f"{name}: not translated: {text}" for text in set(english))

    browser.open("#/")
    browser.press("中文")
    browser.sees("概览", within="h1")
    seen = set()
    try:
        for name, (address, *_) in PAGES.items():
            browser.open(address)
            check(name)
            look(browser, f"{name}-chinese")
            for button in dialogs(browser, seen):
                check(button)
    finally:
        browser.open("#/")
        browser.press("English")
        browser.sees("Overview", within="h1")


def lists(browser, cluster):
    """Checks pagination, incremental search and sorting."""
    for address, count in [("#/topics", TOPICS), ("#/groups", TOPICS // 10)]:
        browser.open(address)
        for typed, row_count in [("tenant-", min(count, 50)), ("0001", 10), ("7", 1), ("x", 0)]:
            browser.driver.find_element("id", "search").send_keys(typed)
            browser.counts("tbody tr", row_count)
        browser.sees("or shorten the search")
    browser.open("#/topics?search=tenant-")
    browser.press("Next")
    browser.sees(f"51 to 100 of {TOPICS:,}", "tenant-00050-events")
    browser.press("Previous")
    browser.sees("1 to 50 of", "tenant-00000-events")
    cluster.here.post("topics/tenant-00099-events/messages", b"the only one")
    browser.fill("main", order="COUNT")
    browser.sees("tenant-00099-events", within="tbody tr:first-child")


def topics(browser, cluster):
    """Creates topics, sends a message of each type, then updates and deletes a topic."""
    here = cluster.here
    for kind, fields, stored in [
        ("fifo", {"message_group": "cart-7"}, {"message_group": "cart-7"}), ("priority", {"priority": "1"}, {"priority": 1}),
        ("lite", {"lite_topic": "chat-7"}, {"lite_topic": "chat-7"}), ("delay", {"delay_s": "3600"}, {"message_type": "DELAY"}), ("normal", {}, {}),
    ]:
        name = f"new-{kind}"
        browser.open("#/topics")
        browser.act("Create a topic", "create_topic", name=name, type=kind, queues="2")
        assert here.get(f"topics/{name}")["topic"]["message_types"] == [kind.upper()]
        browser.act("Send a message", "send_message", body="-1 'by hand'", tag="new", keys="a b", properties="color=red", **fields)
        browser.sees("-1 'by hand'", within=".message pre")
        message = here.get(f"topics/{name}/messages/find?message_id={browser.texts('.message strong')[0]}")["messages"][0]["message"]
        assert message["system_properties"].items() >= {"tag": "new", "keys": ["a", "b"], **stored}.items(), message
        assert (base64.b64decode(message["body"]), message["user_properties"]) == (b"-1 'by hand'", {"color": "red"}), message
    browser.open("#/topics/new-normal")
    browser.act("Edit the topic", "update_topic", preview="will expire immediately: 0", rate="500", queues="3", minutes="90")
    assert here.get("topics/new-normal")["topic"].items() >= {"send_rate_max": 500, "queue_count": 3, "retention_ms": 5_400_000}.items()
    browser.sees("500/s", "90 min")
    browser.act("Delete the topic", "delete_topic", preview="will be deleted: 1.", name="new-normal")
    assert here.status("GET", "topics/new-normal") == 404


def groups(browser, cluster):
    """Creates and updates a group, resets its offsets to each kind of position, and deletes it."""
    here = cluster.here
    browser.open("#/groups")
    browser.act("Create a consumer group", "create_group", name="archive", attempts="5", fifo=True)
    assert here.get("groups/archive")["group"].items() >= {"max_attempts": 5, "fifo": True}.items()
    browser.act("Edit limits", "update_group", rate="200", attempts="9")
    assert here.get("groups/archive")["group"].items() >= {"max_attempts": 9, "receive_rate_max": 200}.items()
    for title, paused in [("Pause delivery", True), ("Resume delivery", False)]:
        browser.act(title, "update_group")
        assert here.get("groups/archive")["group"]["paused"] == paused
        browser.sees("Resume delivery" if paused else "Pause delivery")
    cluster.receive("archive", "payments")
    for offset, place in [(0, {"to": "first"}), (3, {"to": "last"}), (1, {"to": "offset", "offset": "1", "queue": "0"}), (0, {"to": "time", "at": "2020-01-01T00:00"})]:
        command = browser.act("Reset offsets", "reset_offset", preview="From", topic="payments", **place)
        assert [it["next_offset"] for it in here.get("groups/archive")["progress"]] == [offset], place
        # The dialog resets the offsets in all broker groups, and so must its command.
        assert "--broker-group" not in command
    browser.act("Delete the consumer group", "delete_group", preview="payments", name="archive")
    assert here.status("GET", "groups/archive") == 404


def messages(browser, cluster):
    """Checks each search mode and body view, large bodies, and numbers beyond JavaScript's precision."""
    here = cluster.here
    here.post("topics", {"name": "invoices", "queue_count": 2})
    ids = [here.post(f"topics/invoices/messages?keys=invoice-{it}", {"id": 1234567890123456700 + it})["message_id"] for it in range(30)]
    handles = [it["system_properties"]["receipt_handle"] for it in cluster.reader("mailer", "invoices")]
    here.post("groups/mailer/topics/invoices/ack", {"receipt_handles": handles})
    browser.open("#/messages")
    for fields in [{"by": "newest"}, {"by": "time", "from": "2020-01-01T00:00"}, {"by": "id", "what": ids[7]}, {"by": "key", "what": "invoice-8"}]:
        browser.fill("main", topic="invoices", **fields)
        browser.try_command("main")
        browser.press("Find")
        if "what" not in fields:
            browser.press("Load more")
        expected = {"id": [ids[7]], "key": [ids[8]]}.get(fields["by"], ids)
        until(f"messages by {fields['by']}", lambda: sorted(browser.texts(".message > strong")) == sorted(expected))
    for form, text in [("Bytes", "7b 22 69 64"), ("Text", '{"id": 1234567890123456708}'), ("JSON", '{\n  "id": 1234567890123456708\n}')]:
        browser.press(form)
        browser.sees(text, within=".message pre")
    browser.press("Show history")
    until("the history", lambda: browser.texts(".history strong") == ["stored", "delivered", "acknowledged"])
    # These messages are too large for one response, so the page must request fewer.
    here.post("topics", {"name": "scans", "queue_count": 1})
    for _ in range(3):
        here.post("topics/scans/messages", b"x" * (3 << 20))
    browser.open("#/messages?topic=scans")
    browser.sees("Show all", within=".message pre")
    browser.expect_errors("status of 429")


def dead_letters(browser, cluster):
    """Browses and filters dead letters, reads the reason, and redrives and purges them singly and in bulk."""
    cluster.dead_letters("refunder", "refunds", 30)
    counts = lambda: (cluster.dead_count("refunder"), cluster.here.get("topics/refunds")["queues"][0]["max_offset"])
    browser.open("#/dead-letters")
    browser.press("refunder")
    browser.press("Load more")
    browser.counts(".message", 30)
    browser.press("Show the reason")
    browser.sees("refunder dead-lettered the message at attempt 1", "did not acknowledge it in time")
    for button, request, expected in [("Redrive", "redrive_dead_letters", (29, 31)), ("Purge", "purge_dead_letters", (28, 31))]:
        first = browser.texts(".message > strong")[0]
        browser.act(button, request, of=first)
        assert counts() == expected and first not in browser.texts(".message > strong"), counts()
    browser.fill("main", topic="refunds", tags="card")
    browser.press("Filter")
    browser.counts(".message", 14)
    begun = time.monotonic()
    browser.act("Redrive all", "redrive_dead_letters", preview="14 messages", rate="10")
    assert counts() == (14, 45) and time.monotonic() - begun > 2, counts()
    browser.act("Purge all", "purge_dead_letters", preview="14 messages", tags="wire")
    assert counts() == (0, 45), counts()


def pending(browser, cluster):
    """Filters and paginates delayed messages, and recalls one."""
    here = cluster.here
    here.post("topics", {"name": "renewals", "message_types": ["DELAY"]})
    ids = in_parallel(lambda it: here.post(f"topics/renewals/messages?delay_ms={(it + 1) * 3_600_000}", b"renew")["message_id"], range(60))
    browser.open("#/pending")
    browser.fill("main", topic="renewals")
    browser.press("Filter")
    browser.sees("None: every producer has committed", ids[0])
    browser.press("Next")
    browser.counts("tbody tr", 10)
    browser.press("Previous")
    browser.counts("tbody tr", 50)
    browser.act("Recall", "recall_message", of=ids[0])
    assert here.get(f"topics/renewals/messages/find?message_id={ids[0]}")["messages"][0]["whereabouts"] == "RECALLED"


def users(browser, cluster):
    """Checks that each change to a user takes effect on that user's requests."""
    def sends(status, secret="first-secret"):
        until(f"status {status}", lambda: cluster.here.status("POST", "topics/orders/messages", fields=b"{}", keys=f"kiosk:{secret}") == status)

    browser.open("#/users")
    browser.act("Create a user", "create_user", name="kiosk", key="first-secret")
    sends(403)
    browser.act("Add a policy", "update_policies", of="kiosk", resource="Topic:ord*", actions="Pub, Get", source_ips="127.0.0.0/8", decision="allow")
    sends(200)
    browser.act("Disable", "update_user", of="kiosk")
    sends(401)
    browser.act("Enable", "update_user", of="kiosk")
    sends(200)
    browser.act("Delete", "update_policies", of="kiosk, Topic:ord*")
    sends(403)
    browser.act("Edit", "update_user", of="kiosk", key="second-secret", is_super=True)
    sends(200, "second-secret")
    browser.act("Delete", "delete_user", of="kiosk", name="kiosk")
    sends(401, "second-secret")


def access(browser, cluster):
    """Checks cross-site requests, the Content Security Policy, signing out and in, and a restricted user."""
    here = cluster.here
    # Another port on the same host is the hardest case, because the browser includes the cookie.
    browser.driver.get(f"http://{cluster.follower().http}/metrics")
    browser.js("fetch(arguments[0], { method: 'POST', mode: 'no-cors', credentials: 'include', body: arguments[1] }).then(() => {})",
               f"http://{here.http}/v1/topics", '{"name": "forged"}')
    browser.expect_errors("status of 403", "favicon.ico")
    assert here.status("GET", "topics/forged") == 404
    browser.open("#/")
    assert browser.js("document.cookie") == "", "scripts can read the cookie"
    browser.js("document.body.append(Object.assign(document.createElement('script'), { textContent: 'window.hasRun = true' }))")
    assert not browser.js("window.hasRun")
    browser.expect_errors("Content Security Policy")
    [cookie] = browser.driver.get_cookies()
    browser.press("Sign out")
    browser.sees("Sign in", within="h1")
    look(browser, "sign-in")
    browser.driver.add_cookie(cookie)
    assert browser.js("fetch('v1/topics').then((it) => it.status)") == 401, "the session is still valid after signing out"
    browser.sign_in(secret="wrong-secret")
    browser.counts("[role=alert]", 1)
    browser.sign_in("checkout", SECRET)
    browser.sees("checkout", within="header")
    browser.open("#/users")
    browser.sees("super user", within="[role=alert]")
    browser.press("Sign out")
    browser.sign_in()
    browser.sees("Topic:orders")
    browser.expect_errors("status of 401", "status of 403")


def fresh(browser, cluster):
    """Checks a new broker without access control: empty pages, and read-only access under a non-local host name."""
    node = Node(cluster, 9, [9])
    until("the new broker", lambda: node.get("users"))
    for name, text in [("", "First steps"), ("topics", "Create one"), ("groups", "Create one"), ("messages", "Enter a topic"),
                       ("dead-letters", "None"), ("pending", "None"), ("users", "Create a super user first")]:
        browser.open(f"#/{name}", node.http)
        browser.sees(text)
        look(browser, f"empty-{name or 'overview'}")
    browser.open("#/topics", node.http.replace("127.0.0.1", OTHER_NAME))
    browser.sees("only shows statistics", within="body")
    assert not browser.texts("main button")
    assert browser.js("fetch('v1/topics', { method: 'POST', body: '{\"name\": \"a\"}' }).then((it) => it.status)") == 403
    browser.expect_errors("status of 403")
    browser.open("#/")
    node.kill()


def keyboard(browser, cluster):
    """Creates a topic without a mouse, and checks that a refresh preserves the focus and the scroll position."""
    def keys(*typed):
        ActionChains(browser.driver).send_keys(*typed).perform()

    def tab_to(text):
        until(f"the focus on {text}", lambda: keys(Keys.TAB) or browser.js("document.activeElement.innerText") == text)

    browser.open("#/")
    tab_to("Topics")
    keys(Keys.ENTER)
    tab_to("Create a topic")
    keys(Keys.ENTER, Keys.ESCAPE)
    browser.counts("dialog", 0)
    keys(Keys.ENTER, "by-keyboard", Keys.ENTER)
    browser.sees("by-keyboard", within="h1")
    assert cluster.here.status("GET", "topics/by-keyboard") == 200
    browser.screen("phone")
    browser.open("#/nodes")
    tab_to("Remove")
    state = "[document.activeElement.ariaLabel, document.querySelector('.scroll').scrollLeft]"
    before = browser.js(f"(document.querySelector('.scroll').isOld = true, {state})")
    until("a refresh", lambda: not browser.js("document.querySelector('.scroll').isOld"))
    assert browser.js(state) == before and before[1] > 0, before


def speed(browser, cluster):
    """Measures median page load times, the asset size, and the effect of open consoles on send latency."""
    here = cluster.here
    for name, (address, *_) in PAGES.items():
        measured(f"console_page_{name}_ms", median(browser.open(address) for _ in range(5)))
    files = ["", *re.findall(r'"(console/[\w.]+)"', here.call("GET", "/"))]

    def empty_page_ms():
        browser.driver.get("about:blank")
        browser.driver.get(f"http://{here.http}/livez")
        return browser.js("performance.getEntriesByType('navigation')[0].domContentLoadedEventEnd")

    def answers_ms():
        begun = time.monotonic()
        for path in [*(f"/{file}" for file in files), "/v1/session", "/v1/overview", "/v1/traffic"]:
            here.call("GET", path)
        return 1000 * (time.monotonic() - begun)

    print(f"  for comparison, a one-word page: {median(empty_page_ms() for _ in range(5)):.0f} ms")
    browser.expect_errors("favicon.ico")
    measured("console_overview_requests_ms", median(answers_ms() for _ in range(5)))
    size = sum(len(gzip.compress(here.call("GET", f"/{file}").encode())) for file in files)
    print(f"  {len(files)} files, compressed: {size / 1000:.0f} KB (limit 300)")
    assert size < 300_000

    def send_ms():
        """Returns the send latencies during two page refresh intervals."""
        times, end = [], time.monotonic() + 6
        while (begun := time.monotonic()) < end:
            here.post("topics/tenant-00001-events/messages", b"x" * 200)
            times.append(1000 * (time.monotonic() - begun))
        return times

    def refresh(stop):
        """Polls ten times as often as a page does. Real browsers would compete with the brokers for CPU."""
        while not stop.wait(0.3):
            for path in ["overview", "topics?count=50", "groups?count=50"]:
                here.get(path)

    closed, opened = [], []
    browser.driver.get("about:blank")
    for _ in range(3):
        closed += send_ms()
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            refreshing = pool.submit(refresh, stop)
            try:
                opened += send_ms()
            finally:
                stop.set()
            refreshing.result()
    for what, times in [("no console", closed), ("the requests of 30 consoles", opened)]:
        print(f"  {len(times)} sends with {what}: median {median(times):.2f} ms, 99 % within {sorted(times)[len(times) * 99 // 100]:.2f} ms")
    measured("console_send_latency_percent", 100 * median(opened) / median(closed))


def nodes(browser, cluster):
    """Transfers leadership, then adds, removes and replaces a node."""
    def started(number):
        node = cluster.add(number)
        until(f"node {number}", lambda: node.status("GET", "openapi.json"))
        return node

    def has_voters(numbers):
        until(f"the voters {numbers}", lambda: set(cluster.voters()) == numbers)
        browser.counts("tbody tr", len(numbers))

    browser.open("#/nodes")
    chosen = cluster.follower()
    browser.act("Make leader", "transfer_leader", of=chosen.name)
    until("the chosen leader", lambda: cluster.leader() is chosen)
    until("its row", lambda: any(re.match(rf"{chosen.name}\s+\S+\s+leader", row) for row in browser.texts("tbody tr")))
    added = started(4)
    browser.act("Add a node", "add_node", address=added.peer)
    has_voters({1, 2, 3, 4})
    browser.act("Remove", "remove_node", preview="keep a copy", of=added.name, name=added.name)
    has_voters({1, 2, 3})
    added.kill()
    old = cluster.follower()
    browser.act("Replace", "add_node", of=old.name, address=started(5).peer)
    has_voters({1, 2, 3, 5} - {old.number})
    old.kill()


def failover(browser, cluster):
    """Kills the leader while the overview is open on another node, then kills the node that serves the page."""
    if cluster.leader() is cluster.here:
        cluster.here.post("cluster/leader", {"to_node_id": cluster.follower().number})
    old = until("another leader", lambda: cluster.leader() is not cluster.here and cluster.leader())
    browser.open("#/")
    browser.sees(old.name, "3 of 3 nodes up", within=".figures")
    browser.js("window.isSamePage = true")
    old.kill()
    begun = time.monotonic()
    browser.sees("2 of 3 nodes up", f"{old.name}: unreachable")
    until("the new leader on the page", lambda: (new := cluster.leader()) and new.name in browser.texts(".figures")[0])
    measured("console_shows_new_leader_ms", 1000 * (time.monotonic() - begun))
    look(browser, "overview-after-kill")
    old.start()
    browser.sees("3 of 3 nodes up")
    assert browser.js("window.isSamePage")
    browser.enter(old)
    old.kill()
    browser.sees("This node is not responding", within="[role=alert]")
    old.start()
    browser.sees("Sign in", within="h1")
    browser.expect_errors("ERR_CONNECTION", "ERR_EMPTY_RESPONSE", "status of 401", "status of 503")


PARTS = [pages, chinese, lists, speed, topics, groups, messages, dead_letters, pending, users, access, fresh, keyboard, nodes, failover]


def passes(part, browser, cluster):
    print(part.__name__, flush=True)
    begun = time.monotonic()
    try:
        browser.screen("wide")
        part(browser, cluster)
    except Exception:
        wrong.append(traceback.format_exc())
        browser.screenshot(f"failed-{part.__name__}")
    browser.read_errors()
    found, wrong[:], browser.errors = wrong + browser.errors, [], []
    print(*(f"  {it}" for it in found), f"  {'FAILED' if found else 'passed'} in {time.monotonic() - begun:.0f} s", sep="\n", flush=True)
    return not found


def main(raftmq, axe, screenshots, *names):
    known = {part.__name__: part for part in PARTS}
    if not known.keys() >= set(names):
        sys.exit(f"unknown part; expected any of: {' '.join(known)}")
    screenshots = pathlib.Path(screenshots)
    screenshots.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        cluster, browser = Cluster(os.path.abspath(raftmq), pathlib.Path(directory)), None
        try:
            cluster.start()
            cluster.fill(TOPICS)
            print(f"{TOPICS} topics, {TOPICS // 10} consumer groups")
            browser = Browser(cluster, pathlib.Path(axe).read_text(), screenshots)
            browser.enter(cluster.here)
            failed = [name for name, part in known.items() if (not names or name in names) and not passes(part, browser, cluster)]
        finally:
            cluster.stop()
            for log in cluster.directory.glob("*.log"):
                (screenshots / log.name).write_bytes(log.read_bytes())
            if browser:
                browser.driver.quit()
    print(f"screenshots and logs are in {screenshots}")
    if failed:
        sys.exit(f"failed: {' '.join(failed)}")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) > 3 else sys.exit(__doc__)
