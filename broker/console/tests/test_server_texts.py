"""Tests that the texts that the server writes are Chinese in the Chinese UI."""

import re

from harness import SECRET, USER, until
from steps import subscribe

PAGES = {}


def is_chinese(browser, selector):
    """Waits for the elements, and checks that each has Chinese text and no English sentence but commands."""
    without_code = """[...document.querySelectorAll(arguments[0])].map((it) => it.cloneNode(true))
        .map((it) => (it.querySelectorAll('code').forEach((code) => code.remove()), it.textContent))"""
    for text in until(selector, lambda: browser.js(without_code, selector)):
        sentence = re.search(r"\b[a-z]+ [a-z]+ [a-z]+\b", re.sub("raftmq [ -~]+", "", text))
        assert re.search("[一-鿿]", text) and not sentence, (selector, text)


def chinese_server_texts(browser, cluster):
    """Checks a diagnosis, a problem, the settings, the error of a request and that of a sign-in."""
    here = cluster.here
    here.post("topics", {"name": "unread", "queue_count": 1})
    subscribe(here, "sleepers", "unread")
    here.post("topics/unread/messages", b"waiting")
    [name_server] = cluster.name_servers
    browser.open("#/api")
    browser.press("中文")
    browser.sees("概览", within=".sidebar nav")
    name_server.kill()
    try:
        browser.open("#/")
        browser.sees(name_server.address, within=".problems")
        is_chinese(browser, ".problems .muted, .problems .subtext > span")
        browser.look("problems-chinese")
        browser.open("#/groups/sleepers")
        is_chinese(browser, ".notice.warning span")
        browser.look("diagnosis-chinese")
        for address in ("#/settings", "#/cluster-settings"):
            browser.open(address)
            is_chinese(browser, "td:first-child .subtext")
        browser.open("#/groups/nobody")
        is_chinese(browser, "[role=alert]")
        browser.driver.delete_all_cookies()
        browser.open("#/api")
        browser.fill("main", access_key=USER, secret_key=f"not-{SECRET}")
        browser.press("登录")
        is_chinese(browser, "[role=alert]")
        browser.screenshot("sign-in-error-chinese")
    finally:
        name_server.start()
        browser.js("localStorage.removeItem('language')")
        browser.driver.delete_all_cookies()
        browser.enter(here)
    browser.expect_errors("status of 404")


PARTS = [chinese_server_texts]
