"""Tests what all pages share: layouts, accessibility, Chinese, the theme, the keyboard and speed."""

import gzip
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from selenium.webdriver import ActionChains, Keys

from harness import SCREENS, all_pages, measured, until

PAGES = {}


def pages(browser, cluster):
    """Checks each page on each screen, and each dialog on the phone."""
    count = 0
    for name, (address, *texts) in all_pages().items():
        browser.screen("light")
        browser.open(address)
        browser.sees(*texts)
        for screen in SCREENS:
            browser.screen(screen)
            browser.look(f"{name}-{screen}")
        for button in browser.dialogs(set()):
            browser.look(f"dialog-{name}-{button}")
            count += 1
    assert count > 15, count


def chinese(browser, cluster):
    """Checks that no page or dialog has English text, except code and the terms that Chinese admins use."""
    outside_code = "//body//text()[not(ancestor::code or ancestor::pre or ancestor::noscript or ancestor::*[@lang][1][@lang='en'])]"
    terms = r"Leader|Follower|Broker|Raft|Remoting|Push|Pull|Lite|Tag|Key|Access key|Secret key"

    def check(name):
        texts = browser.js("""((found) => Array.from({ length: found.snapshotLength }, (_, at) => found.snapshotItem(at).data))(
            document.evaluate(arguments[0], document, null, XPathResult.ORDERED_NODE_SNAPSHOT_TYPE))""", outside_code)
        english = [it for it in texts if re.search(r"^[A-Z][a-z]+\b|\b[a-z]+ [a-z]+\b", it) and it.isascii() and not re.fullmatch(terms, it)]
        browser.failures.extend(f"{name}: not translated: {text}" for text in set(english))

    browser.open("#/")
    browser.press("中文")
    browser.sees("概览", within="h1")
    try:
        for name, (address, *_) in all_pages().items():
            browser.open(address)
            check(name)
            browser.look(f"{name}-chinese")
            for button in browser.dialogs(set()):
                check(button)
    finally:
        browser.open("#/")
        browser.press("English")
        browser.sees("Overview", within="h1")


def theme(browser, cluster):
    """Checks that the theme follows the system until the user switches it, and again after switching back."""
    is_dark = lambda: int(browser.js("getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]")) < 128
    browser.open("#/")
    assert not is_dark()
    browser.press("Switch theme")
    browser.open("#/")
    assert is_dark()
    browser.press("Switch theme")
    assert not is_dark()
    browser.screen("dark")
    assert is_dark()


def phone_menu(browser, cluster):
    """Checks that the navigation of a narrow screen is behind a menu, which closes after a choice."""
    shows_links = lambda: browser.js("document.querySelector('.sidebar nav').checkVisibility()")
    browser.screen("phone")
    browser.open("#/nodes")
    assert not shows_links()
    browser.press("Menu")
    browser.screenshot("menu-phone", whole_page=False)
    browser.press("Topics")
    browser.sees("Topics", within="h1")
    assert not shows_links()


def keyboard(browser, cluster):
    """Creates a topic without a mouse, and checks that a refresh preserves the focus and the scroll position."""
    def keys(*typed):
        ActionChains(browser.driver).send_keys(*typed).perform()

    def tab_to(text):
        until(f"the focus on {text}", lambda: keys(Keys.TAB) or text in browser.js("[document.activeElement.innerText, document.activeElement.ariaLabel]"))

    browser.open("#/")
    tab_to("Topics")
    keys(Keys.ENTER)
    tab_to("Create topic")
    keys(Keys.ENTER, Keys.ESCAPE)
    browser.counts("dialog", 0)
    keys(Keys.ENTER, "by-keyboard", Keys.ENTER)
    browser.sees("by-keyboard", within="h1")
    assert cluster.here.status("GET", "topics/by-keyboard") == 200
    browser.screen("phone")
    browser.open("#/groups/billing")
    tab_to("SDK version")
    state = "[document.activeElement.innerText, document.querySelector('.table-scroll').scrollLeft]"
    before = browser.js(f"(document.querySelector('.table-scroll').isOld = true, {state})")
    until("a refresh", lambda: not browser.js("document.querySelector('.table-scroll').isOld"))
    assert browser.js(state) == before and before[1] > 0, before


def speed(browser, cluster):
    """Measures median page load times, the asset size, and the effect of open consoles on send latency."""
    here = cluster.here
    for name, (address, *_) in all_pages().items():
        measured(f"console_page_{name}_ms", median(browser.open(address) for _ in range(5)))
    files = ["", *re.findall(r'"(console/[\w.-]+)"', here.call("GET", "/"))]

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
            here.post("topics/latency/messages", b"x" * 200)
            times.append(1000 * (time.monotonic() - begun))
        return times

    def refresh(stop):
        """Polls ten times as often as a page does. Real browsers would compete with the brokers for CPU."""
        while not stop.wait(0.3):
            for path in ["overview", "topics?count=50", "groups?count=50"]:
                here.get(path)

    here.post("topics", {"name": "latency", "queue_count": 1})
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


PARTS = [pages, chinese, theme, phone_menu, keyboard, speed]
