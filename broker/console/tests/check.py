#!/usr/bin/env python3
"""Tests the console in a browser, against three broker processes with access control and under load.

    check.py RAFTMQ AXE.js DIRECTORY [PART...]      runs the named parts (default: all); saves screenshots in DIRECTORY
    TOPICS=200                                      the number of topics (default: 10,000); every tenth has a group

The parts are the `PARTS` of each test_*.py. A part also fails on any unexpected error in the browser's JavaScript console.
"""

import pathlib
import sys
import time
import traceback

from harness import TOPICS, Browser, Cluster, test_modules

# The parts that expect the sample data unchanged, and those that change the nodes.
FIRST, LAST = ("pages", "chinese", "speed"), ("nodes", "failover")


def passes(part, browser, cluster):
    print(part.__name__, flush=True)
    begun = time.monotonic()
    try:
        browser.screen("light")
        part(browser, cluster)
    except Exception:
        browser.failures.append(traceback.format_exc())
        browser.screenshot(f"failed-{part.__name__}")
    browser.read_errors()
    found, browser.failures, browser.errors = browser.failures + browser.errors, [], []
    print(*(f"  {it}" for it in found), f"  {'FAILED' if found else 'passed'} in {time.monotonic() - begun:.0f} s", sep="\n", flush=True)
    return not found


def main(raftmq, axe, screenshots, *names):
    parts = [part for module in test_modules() for part in module.PARTS]
    known = {part.__name__: part for part in sorted(parts, key=lambda part: (part.__name__ not in FIRST, part.__name__ in LAST))}
    if not known.keys() >= set(names):
        sys.exit(f"unknown part; expected any of: {' '.join(known)}")
    screenshots = pathlib.Path(screenshots)
    with Cluster.running(raftmq, TOPICS, screenshots) as cluster, Browser(cluster, pathlib.Path(axe).read_text(), screenshots) as browser:
        print(f"{TOPICS} topics, {TOPICS // 10} consumer groups")
        browser.enter(cluster.here)
        failed = [name for name, part in known.items() if (not names or name in names) and not passes(part, browser, cluster)]
    print(f"screenshots and logs are in {screenshots}")
    if failed:
        sys.exit(f"failed: {' '.join(failed)}")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) > 3 else sys.exit(__doc__)
