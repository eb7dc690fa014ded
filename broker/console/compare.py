#!/usr/bin/env python3
"""Performs daily admin tasks in a console, and prints a Markdown table of clicks, filled fields and seconds.

    compare.py raftmq|rocketmq|rabbitmq URL      the URL's host must be 127.0.0.1

Each task begins on the start page, signed in, with no saved state. Its time runs from the first click until the result
is visible, and is the median of three rounds. It includes the driver's work, but no time to read or think. Typing or
choosing a value counts as one field and no click.

Start the product first, with fresh data:
    raftmq      raftmq dev
    rocketmq    a name server, a broker, and RocketMQ Dashboard 2.1.0
    rabbitmq    RabbitMQ 3.10 with the plugins rabbitmq_management and rabbitmq_shovel_management
Create the following for N = 0, 1, 2. In RabbitMQ, each of them is a queue.
    tenant-00000-events to tenant-00999-events      topics
    web-orders      a topic with 137 messages that contain "EUR"
    web-billing-N   a consumer group that has consumed none of them
    web-fraud-N     a consumer group with 3 dead letters of the topic web-payments-N
"""

import sys
import time
from datetime import date, timedelta
from statistics import median
from urllib.parse import urlsplit

from selenium.common.exceptions import ElementClickInterceptedException, ElementNotInteractableException
from selenium.webdriver import Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import Select

from harness import Browser, until

ROUNDS = 3
TOPIC, LAG = "tenant-00742-events", 137
HEALTH, FIND, CREATE, SEE_LAG, LOOK, SEND, RESET, SEND_BACK = TASKS = [
    "See whether the nodes are up", "Find one topic among 1,000", "Create a topic", "See the lag of a group",
    "Read a message", "Send a message", "Reset a group's offsets to the end (RabbitMQ: purge)", "Send a group's dead letters back",
]
FIRST_VISIBLE = """
const found = document.evaluate(arguments[0], document, null, XPathResult.ORDERED_NODE_ITERATOR_TYPE);
for (let it; it = found.iterateNext();) if (it.checkVisibility({ visibilityProperty: true })) return it;
"""


# A step is a tuple of its kind, the XPath of the element to wait for, and the action on that element.
CONFIRM = "click", None, None  # OK in the browser's own dialog.


def see(path):
    return "see", path, lambda element: None


def click(path, kind="click"):
    return kind, path, lambda element: element.click()


def fill(path, text):
    return "field", path, lambda element: Select(element).select_by_value(text) if element.tag_name == "select" else element.send_keys(text)


def press(text, within=""):
    return click(f"({within}//a|{within}//button)[normalize-space()=\"{text}\"][not(@disabled)]")


def raftmq(n):
    """Returns the steps to reach the start page, and each task's steps or the reason why the task is impossible."""
    field = lambda name, text: fill(f"//*[@name='{name}']", text)
    find = lambda page, name: [press(page, "//nav"), fill("//*[@id='search']", name), see(f"//tbody[count(tr)=1]//a[.='{name}']")]
    billing, submit = f"web-billing-{n}", click("//dialog//button[@type='submit'][not(@disabled)]")
    confirm = [submit, see("//dialog//*[@aria-live][normalize-space()]"), submit]
    health = see("//main//*[contains(text(), 'nodes may fail')]")
    return [health], {
        HEALTH: [health],
        FIND: find("Topics", TOPIC),
        CREATE: [press("Topics", "//nav"), press("Create a topic"), field("name", f"web-new-{n}"), submit, see("//button[.='Send a message']")],
        SEE_LAG: [*find("Consumer groups", billing), see(f"//td[.='{LAG}']")],
        LOOK: [press("Messages", "//nav"), field("topic", "web-orders"), press("Find"), see("//pre[contains(., 'EUR')]")],
        SEND: [*find("Topics", TOPIC), press(TOPIC), press("Send a message"), field("body", "hello"), submit, see("//pre[.='hello']")],
        RESET: [*find("Consumer groups", billing), press(billing), press("Reset offsets"), field("to", "last"), *confirm,
                see("//body[not(.//dialog)]//dt[.='Lag']/following-sibling::dd[1][.='0']")],
        SEND_BACK: [press("Dead letters", "//nav"), press(f"web-fraud-{n}"), press("Redrive all"), *confirm,
                    see("//body[not(.//dialog)]//main//*[.='None.']")],
    }


def rocketmq(n):
    menu = lambda text: click(f"//li[@role='menuitem'][.='{text}']")
    dialog = "//*[@role='dialog']"
    field = lambda label, within="": f"{within}//label[.='{label}']/following::input[1]"
    loaded = see("//body[not(.//*[contains(@class, 'ant-spin-spinning')])]//table")
    choose = lambda path, name: [fill(path, name), click(f"//*[contains(@class, 'ant-select-item-option')][@title='{name}']", "choice")]
    only = lambda name: see(f"//tbody[count(tr[@data-row-key])=1]//td[.='{name}']")
    find = lambda name: [menu("Topic"), fill(field("Topic", "//*[@id='deployHistoryList']"), name), only(name)]
    # By default, the search range both starts and ends at the previous midnight.
    search = [fill(field("End"), f"{Keys.CONTROL}a{Keys.NULL}{date.today() + timedelta(1)} 00:00:00\n"), press("Search")]
    billing = f"web-billing-{n}"
    return [see("//canvas"), loaded], {
        HEALTH: [see("//td[contains(., '127.0.0.1:')]")],
        FIND: find(TOPIC),
        CREATE: [menu("Topic"), press("Add / Update"), fill("//*[@id='topicName']", f"web-new-{n}"), press("Commit"),
                 see("//*[contains(@class, 'ant-message-success')]")],
        SEE_LAG: [menu("Consumer"), fill(field("SubscriptionGroup:"), billing), only(billing), see(f"//td[.='{LAG}']")],
        LOOK: [menu("Message"), see("//h5"), loaded, *choose(field("Topic"), "web-orders"), *search, press("Message Detail"),
               see(f"{dialog}//*[contains(text(), 'EUR')]")],
        SEND: [*find(TOPIC), press("Send Massage"), fill("//*[@id='messageBody']", "hello"), press("Commit"), see("//pre[.='SEND_OK']")],
        RESET: [*find("web-orders"), press("Skip Message Accumulate"), *choose(field("SubscriptionGroup", dialog), billing),
                click("//*[@class='ant-modal-title']", "choice"),  # The open list covers the button.
                press("Commit"), see(f"{dialog}[contains(., 'ResetResult')]//td[.='{billing}']")],
        # The dead letters exist, but the DLQMessage page shows none, even with tomorrow as the end time.
        SEND_BACK: "offered, but its search found no dead letters",
    }


def rabbitmq(n):
    section = lambda title: click(f"//h2[.='{title}']")
    submit = lambda text: click(f"//input[@type='submit'][@value='{text}']")
    find = lambda name: [press("Queues"), fill("//*[@id='queues-name']", name + "\n"),
                         see(f"//table[@class='list']/tbody[count(tr)=1]//a[.='{name}']")]
    queue = lambda name: [*find(name), press(name)]
    billing = f"web-billing-{n}"
    health = see("//td[contains(., 'rabbit@')]/following-sibling::td//*[contains(@class, 'status-bar')]")
    return [fill("//*[@name='username']", "guest"), fill("//*[@name='password']", "guest"), submit("Login"), health], {
        HEALTH: [health],
        FIND: find(TOPIC),
        # Only the list shows the result, so this name sorts onto its first page.
        CREATE: [press("Queues"), section("Add a new queue"), fill("//form[@action='#/queues']//*[@name='name']", f"new-{n}"),
                 submit("Add queue"), see(f"//a[.='new-{n}']")],
        SEE_LAG: [*find(billing), see(f"//td[.='{LAG}']")],
        LOOK: [*queue("web-orders"), section("Get messages"), submit("Get Message(s)"), see("//pre[contains(., 'EUR')]")],
        SEND: [*queue(TOPIC), section("Publish message"), fill("//*[@name='payload']", "hello"), submit("Publish message"),
               see("//*[contains(text(), 'Message published')]")],
        # A queue has no offsets. Purging has the same effect on its consumers, but cannot be undone.
        RESET: [*queue(billing), section("Purge"), submit("Purge Messages"), CONFIRM, see("//*[contains(text(), 'Queue purged')]")],
        # This ends when the page has started the shovel. The messages move in the background.
        SEND_BACK: [*queue(f"web-fraud-{n}"), section("Move messages"), fill("//*[@name='dest-queue']", f"web-payments-{n}"),
                    submit("Move messages"), see("//h1[.='Queues']")],
    }


def perform(driver, steps):
    """Returns the seconds that the steps took."""
    def tried(path, action):
        if path is None:
            driver.switch_to.alert.accept()
            return True
        try:
            element = driver.execute_script(FIRST_VISIBLE, path)
            return element and (action(element) or True)
        except (ElementClickInterceptedException, ElementNotInteractableException):
            return False  # The element is still animating, or is covered.

    begun = time.monotonic()
    for _, path, action in steps:
        until(path, lambda: tried(path, action))
    return time.monotonic() - begun


def cell(steps, seconds):
    if isinstance(steps, str):
        return steps
    kinds = [kind for kind, *_ in steps]
    return f"{kinds.count('click')} + {kinds.count('field')}, {median(seconds):.1f} s" if "click" in kinds else "on the start page"


def main(product, url):
    driver = Browser(cluster=None, axe=None, screenshots=None).driver
    seconds = {task: [] for task in TASKS}
    try:
        # On a narrower screen, RocketMQ Dashboard folds its menu, which costs a click.
        driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 1920, "height": 1080, "deviceScaleFactor": 1, "mobile": False})
        for n in range(ROUNDS):
            start, tasks = PRODUCTS[product](n)
            for task, steps in tasks.items():
                if isinstance(steps, str):
                    continue
                driver.get("about:blank")
                driver.execute_cdp_cmd("Storage.clearDataForOrigin", {"origin": f"http://{urlsplit(url).netloc}", "storageTypes": "cookies,local_storage"})
                driver.get(url)
                perform(driver, start)
                seconds[task].append(perform(driver, steps))
    except AssertionError:
        print(driver.find_element(By.TAG_NAME, "body").text[:1500], file=sys.stderr)
        raise
    finally:
        driver.quit()
    print(f"| Task: clicks + fields, time | {product} |\n|---|---|")
    for task in TASKS:
        print(f"| {task} | {cell(tasks.get(task, 'not offered'), seconds[task])} |")


PRODUCTS = {"raftmq": raftmq, "rocketmq": rocketmq, "rabbitmq": rabbitmq}

if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in PRODUCTS:
        sys.exit(__doc__)
    main(*sys.argv[1:])
