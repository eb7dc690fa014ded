"""Loads every page once in English and in Chinese, and fails on any exception or error. Also checks operations.py.

load_pages.py RAFTMQ DIRECTORY      saves the broker's logs in DIRECTORY
"""

import pathlib
import sys

import operations
from harness import Browser, all_pages, until
from steps import OneNode

# Resolves after the console, whose listener comes first, has rendered the page.
NAVIGATE = "new Promise((resolve) => (addEventListener('hashchange', () => resolve()), location.hash = arguments[0]))"


class Sample(OneNode):
    """One node, so that no election can fail a request."""

    def dead_letters(self, group, topic, count):
        """Dead-letters the messages at once, instead of waiting until their invisible time ends."""
        self.here.post("topics", {"name": topic, "queue_count": 1})
        for number in range(count):
            self.here.post(f"topics/{topic}/messages", {"payment": number})
        for message in self.reader(group, topic):
            fields = {"offset": message["system_properties"]["queue_offset"], "execute": True}
            self.here.post(f"groups/{group}/topics/{topic}/dead-letter", fields)


def page_faults(browser, language):
    """Yields the errors of each page, and the pages of the navigation that no test module lists."""
    browser.js("localStorage.setItem('language', arguments[0])", language)
    addresses = [address for address, *_ in all_pages().values()]
    browser.open("#/no-such-page")
    for address in addresses:
        # Every page has the same scripts, so loading them again would only take time.
        browser.js(NAVIGATE, address)
        until(address, lambda: browser.js("isLoaded()"))
        shown = browser.texts("[role=alert]")
        browser.read_errors()
        yield from (f"{address} ({language}): {it}" for it in shown + browser.errors)
        browser.errors.clear()
    assert browser.js("document.documentElement.lang").startswith(language)
    links = browser.js("[...document.querySelectorAll('.sidebar nav a')].map((it) => it.hash)")
    listed = {it.split("?")[0] for it in addresses}
    yield from (f"{it} is in the PAGES of no test module" for it in links if it not in listed)


def main(raftmq, directory):
    directory = pathlib.Path(directory)
    with Sample.running(raftmq, 0, directory) as cluster, Browser(cluster, None, directory) as browser:
        faults = operations.faults(cluster.here.get("openapi.json"))
        browser.enter(cluster.here)
        for language in ("en", "zh"):
            faults += page_faults(browser, language)
    if faults:
        sys.exit("\n".join(faults))
    print(f"{len(all_pages())} pages loaded in English and Chinese")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) == 3 else sys.exit(__doc__)
