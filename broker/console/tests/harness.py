"""The fixtures of the browser tests: server processes, sample data and load for a small shop, and a browser."""

import base64
import hmac
import http.client
import importlib
import itertools
import json
import math
import os
import random
import re
import shlex
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from selenium import webdriver
from selenium.common.exceptions import ElementClickInterceptedException, StaleElementReferenceException, WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import Select

sys.path.append(str(Path(__file__).resolve().parents[3] / "benchmarks"))
from launcher import broker_arguments, eventually, kill

USER, SECRET = "admin", "open-sesame-now"
TIMEOUT_S = 60
# The number of additional topics in the tests. Every tenth has a consumer group.
TOPICS = int(os.environ.get("TOPICS", "10000"))
# The width, height and color scheme of each screen.
SCREENS = {"light": (1440, 900, "light"), "dark": (1440, 900, "dark"), "phone": (390, 844, "light")}
# The exit code of a valid command that cannot reach a server.
UNAVAILABLE = 4
# The request codes of the remoting protocol.
SEND_MESSAGE = 10
CHANGE_INVISIBLE_TIME = 200_053


class Refused(Exception):
    """The API returned an error status."""


def until(what, condition):
    """Polls `condition` until it returns a truthy value, and returns that value."""
    return eventually(what, condition, TIMEOUT_S, 0.05, (OSError, Refused, StaleElementReferenceException, ElementClickInterceptedException))


def in_parallel(function, values):
    with ThreadPoolExecutor(32) as pool:
        return list(pool.map(function, values))


def test_modules():
    """Imports each test_*.py. A module has `PARTS`, its tests, and `PAGES`, the address and the expected texts of its pages."""
    return [importlib.import_module(path.stem) for path in sorted(Path(__file__).parent.glob("test_*.py"))]


def all_pages():
    return {name: page for module in test_modules() for name, page in module.PAGES.items()}


def measured(name, value):
    """Prints a measurement, which benchmarks/limits.sh compares with its limit."""
    print(f"measured {name} {value:.1f}")


def order(number):
    """Returns the body of a sample message."""
    chance = random.Random(number)
    catalog = [("KAYAK-PADDLE", 79.0), ("DRY-BAG-20L", 24.5), ("LIFE-VEST-M", 59.9), ("ROPE-15M", 18.0), ("HEADLAMP", 32.9)]
    items = [{"sku": sku, "quantity": chance.randint(1, 3), "price": price} for sku, price in chance.sample(catalog, chance.randint(1, 2))]
    return {"order": number, "customer": f"C-{chance.randrange(1000, 9999)}", "total": round(sum(it["quantity"] * it["price"] for it in items), 2),
            "currency": "EUR", "country": chance.choice(["DE", "FR", "NL", "ES", "SE"]), "items": items}


class NameServer:
    """A name server process."""

    def __init__(self, cluster, number, *options):
        self.cluster, self.options, self.log = cluster, options, cluster.directory / f"name-server-{number}.log"
        self.address, self.http = (f"127.0.0.1:{cluster.port + 2 * number + it}" for it in range(2))
        self.start()

    def start(self):
        self.process = self.cluster.run(["namesrv", f"--listen={self.address}", f"--http-listen={self.http}", *self.options], self.log)

    def kill(self):
        kill(self.process)


class Node:
    """A broker process."""

    def __init__(self, cluster, number, members, *options, broker_group="broker-a"):
        self.cluster, self.number, self.name = cluster, number, f"{broker_group}-{number}"
        ports = cluster.ports(number, broker_group)
        self.client, self.peer, self.admin, self.http = (f"127.0.0.1:{port}" for port in ports)
        self.log = cluster.directory / f"{self.name}.log"
        peer_ports = {member: cluster.ports(member, broker_group)[1] for member in members}
        arguments = broker_arguments(number, cluster.directory / self.name, ports, peer_ports)
        self.words = [*arguments, "--cluster=shop", f"--broker-group={broker_group}", f"--zone=zone-{number}", *options]
        self.start()

    def start(self):
        self.process = self.cluster.run(self.words, self.log, RAFTMQ_LOG_FORMAT="json")

    def kill(self):
        kill(self.process)

    def call(self, verb, path, fields=None, keys=f"{USER}:{SECRET}"):
        connection = http.client.HTTPConnection(self.http, timeout=TIMEOUT_S)
        try:
            body = fields if fields is None or isinstance(fields, bytes) else json.dumps(fields)
            connection.request(verb, path, body, {"Authorization": f"Basic {base64.b64encode(keys.encode()).decode()}"})
            answer = connection.getresponse()
            text = answer.read().decode()
        finally:
            connection.close()
        if answer.status >= 400:
            raise Refused(answer.status, text)
        return json.loads(text) if path.startswith("/v1/") else text

    def get(self, path):
        return self.call("GET", f"/v1/{path}")

    def post(self, path, fields=None):
        return self.call("POST", f"/v1/{path}", fields)

    def status(self, verb, path, **others):
        """Sends a request and returns its HTTP status."""
        try:
            self.call(verb, f"/v1/{path}", **others)
            return 200
        except Refused as refused:
            return refused.args[0]

    def audited(self):
        """Returns the names of the admin's successful requests in this node's audit log."""
        lines = [json.loads(line) for line in self.log.read_text().split("\n")[:-1] if '"target":"audit"' in line]
        done = [it for it in (line.get("fields", line) for line in lines) if it["message"] == "done" and it["user"] == USER]
        return [it["request"] for it in done]


class Cluster:
    """A name server and three nodes with access control. The browser connects to the node `here`, which is never stopped."""

    # The broker groups of the busy topics.
    placement = []

    def __init__(self, raftmq, directory):
        self.raftmq, self.directory, self.processes, self.nodes = raftmq, directory, [], {}
        self.stopped = threading.Event()
        # Another checkout may be tested at the same time.
        self.port = random.randrange(10_000, 19_000)

    @classmethod
    @contextmanager
    def running(cls, raftmq, topic_count, logs):
        """Yields a started cluster with sample data. Afterwards, stops it and copies its logs to the directory `logs`."""
        logs.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as directory:
            cluster = cls(os.path.abspath(raftmq), Path(directory))
            try:
                cluster.start()
                cluster.fill(topic_count)
                yield cluster
            finally:
                cluster.stop()
                for log in cluster.directory.glob("*.log"):
                    shutil.copy(log, logs)

    def start(self):
        self.name_servers = [NameServer(self, 1)]
        self.here, *_ = [self.add(number) for number in (1, 2, 3)]
        until("three nodes", lambda: len(self.voters()) == 3 and self.leader())

    def stop(self):
        self.stopped.set()
        kill(*self.processes)

    def ports(self, number, broker_group="broker-a"):
        """Returns the client, peer, admin and HTTP ports of a node."""
        first = self.port + 100 * (ord(broker_group[-1]) - ord("a")) + 10 * number
        return range(first, first + 4)

    def endpoint(self):
        return ",".join(it.address for it in self.name_servers)

    def run(self, words, log, **variables):
        with open(log, "a") as file:
            self.processes.append(subprocess.Popen([self.raftmq, *words], env=variables, stdout=subprocess.DEVNULL, stderr=file))
        return self.processes[-1]

    def add(self, number):
        node = Node(self, number, sorted({1, 2, 3, number}), f"--name-servers={self.endpoint()}", "--require-auth=true", "--bootstrap-user", f"{USER}:{SECRET}")
        self.nodes[number] = node
        return node

    def voters(self):
        """Returns the role of each ready voter, by node id."""
        statuses = {it["node_id"]: it.get("status") for it in self.here.get("cluster")["members"]}
        return {number: it["role"] for number, it in statuses.items() if it and it["membership"] == "VOTER" and not it["not_ready"]}

    def leader(self):
        return next((self.nodes[number] for number, role in self.voters().items() if role == "LEADER"), None)

    def follower(self):
        """Returns a follower other than `here`."""
        return next(self.nodes[number] for number, role in self.voters().items() if role == "FOLLOWER" and number != 1)

    def fill(self, topic_count):
        """Creates sample data for every page, and starts the load."""
        post = self.here.post
        post("topics", {"name": "orders", "queue_count": 4, "broker_groups": self.placement})
        post("topics", {"name": "reminders", "settings": {"message_types": ["DELAY"]}})
        post("topics", {"name": "transfers", "settings": {"message_types": ["TRANSACTION"]}})
        post("topics/reminders/messages?delay_ms=86400000", {"cart": 17})
        post("topics", {"name": "chats", "settings": {"message_types": ["LITE"]}})
        post("topics/chats/messages?lite_topic=chat-1", b"hello")
        post("topics", {"name": "old-coupons"})
        self.here.call("DELETE", "/v1/topics/old-coupons", {"execute": True})
        post("users", {"name": "checkout", "secret": {"key": SECRET}})
        post("users/checkout/policies", {"added": [{"resource": "Topic:orders", "actions": ["Pub"]}]})
        logistics = {"name": "logistics", "prefix": "logistics-", "administrators": ["group:logistics"], "topics_max": 20}
        # Teams need a feature level that a new cluster reaches shortly after its start.
        until("a team", lambda: post("teams", logistics))
        self.begin_transaction("transfers")
        self.dead_letters("fraud-check", "payments", 3)
        in_parallel(lambda it: post("topics", {"name": f"tenant-{it:05}-events", "queue_count": 1}), range(topic_count))
        in_parallel(lambda it: self.reader(f"tenant-{it:05}-sync", f"tenant-{it:05}-events"), range(topic_count // 10))
        # `billing` is rate-limited, so that it builds up lag.
        for group, rate in [("billing", 15), ("shipping", 0)]:
            post("groups", {"name": group, "settings": {"receive_rate_max": rate}})
            self.consume(group, "orders")
        self.start_load()
        until("consumers", lambda: self.here.get("groups/billing")["progress"] and self.here.get("groups/shipping")["progress"])

    def start_load(self):
        self.produce([self.here], "orders", 20, ["created", "paid", "shipped"], order)

    def command(self, *words):
        """Runs an admin command of `raftmq`, which must succeed."""
        variables = {"RAFTMQ_ADMIN": ",".join(self.nodes[it].admin for it in (1, 2, 3)), "RAFTMQ_ACCESS_KEY": USER, "RAFTMQ_SECRET_KEY": SECRET}
        subprocess.run([self.raftmq, *words], env=variables, stdout=subprocess.DEVNULL, check=True, timeout=TIMEOUT_S)

    def consume(self, group, topic, node=None):
        """Starts a consumer process for the broker group of `node`."""
        words = ["message", "receive", topic, "--group", group, "--follow", "--endpoint", (node or self.here).client]
        self.run(words, self.directory / f"{group}.log", RAFTMQ_ACCESS_KEY=USER, RAFTMQ_SECRET_KEY=SECRET)

    def produce(self, nodes, topic, rate, tags, body):
        """Starts sending `body(number)` to each of `nodes` in turn. The rate oscillates around `rate` messages per second."""
        numbers, thread_count = itertools.count(10_000), math.ceil(rate / 10)

        def send():
            due = time.monotonic()
            while not self.stopped.wait(due - time.monotonic()):
                number, now = next(numbers), time.time()
                due = max(due, time.monotonic() - 1) + thread_count / rate / (1 + 0.3 * math.sin(now / 45) + 0.12 * math.sin(now / 13))
                query = f"keys=order-{number}&tag={random.choice(tags)}&properties.region={random.choice(['eu-west', 'eu-north'])}"
                try:
                    nodes[number % len(nodes)].post(f"topics/{topic}/messages?{query}", body(number))
                except (OSError, Refused, http.client.HTTPException):
                    pass  # Expected while a test kills the leader.

        for _ in range(thread_count):
            threading.Thread(target=send, daemon=True).start()

    def reader(self, group, topic, **settings):
        """Creates a consumer group that receives once and acknowledges nothing."""
        self.here.post("groups", {"name": group, "settings": {"start": {"kind": "EARLIEST"}, **settings}})
        return self.receive(group, topic)

    def receive(self, group, topic):
        return until("a receive", lambda: self.here.post(f"groups/{group}/topics/{topic}/receive?count=32&invisible_ms=10000"))["messages"]

    def dead_letters(self, group, topic, count):
        """Creates a topic, and a group that dead-letters its messages. The tags alternate between `card` and `wire`."""
        self.here.post("topics", {"name": topic, "queue_count": 1})
        for number in range(count):
            path = f"topics/{topic}/messages?keys=payment-{number}&tag={['card', 'wire'][number % 2]}"
            self.here.post(path, {"payment": number, "amount": 249.5, "currency": "EUR"})
        self.reader(group, topic, max_attempts=1)
        until("dead letters", lambda: not self.receive(group, topic) and self.dead_count(group) == count)

    def dead_count(self, group):
        return sum(it["count"] for it in self.here.get("dead-letters")["queues"] if it["group"] == group)

    def begin_transaction(self, topic):
        """Sends a half message over the remoting protocol, because neither the JSON API nor the CLI can."""
        body, properties = b'{"transfer": 1}', "TRAN_MSG\1true\2PGROUP\1bank\2UNIQ_KEY\1C0A8000100002A9F0000000000000001\2"
        fields = {"producerGroup": "bank", "topic": topic, "defaultTopic": "TBW102", "defaultTopicQueueNums": "4",
                  "queueId": "0", "sysFlag": "4", "bornTimestamp": str(int(time.time() * 1000)), "flag": "0", "properties": properties}
        self.remoting(SEND_MESSAGE, fields, body)

    def fail_delivery(self, group, topic):
        """Creates a topic with one message, and a group that fails it with a retry in an hour."""
        self.here.post("topics", {"name": topic, "queue_count": 1})
        self.here.post(f"topics/{topic}/messages", order(1))
        [message] = self.reader(group, topic)
        # The broker reads only the ninth item.
        receipt = "0 " * 8 + message["system_properties"]["receipt_handle"]
        self.remoting(CHANGE_INVISIBLE_TIME, {"consumerGroup": group, "topic": topic, "extraInfo": receipt, "invisibleTime": "3600000"})

    def remoting(self, code, fields, body=b""):
        """Sends a signed remoting request to the leader, and checks that it succeeds."""
        fields = {"AccessKey": USER, **fields}
        signed = "".join(value for _, value in sorted(fields.items())).encode() + body
        fields["Signature"] = base64.b64encode(hmac.digest(SECRET.encode(), signed, "sha1")).decode()
        header = json.dumps({"code": code, "language": "JAVA", "version": 400, "opaque": 1, "flag": 0, "extFields": fields}).encode()
        with socket.create_connection(self.leader().client.split(":"), TIMEOUT_S) as connection:
            connection.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
            answer = connection.recv(4096)
        assert b'"code":0' in answer, answer


# Records when a page has finished loading. Each section is marked as busy until its data arrives.
WATCH = """
window.isLoaded = () => !!document.querySelector('h1') && !document.querySelector('[aria-busy=true]');
new MutationObserver(() => { window.loadedMs ??= isLoaded() ? performance.now() : null; }).observe(document, { childList: true, subtree: true });
"""

# Returns the element that `Browser.press` clicks next, and whether that only opens a menu.
FIND_BUTTON = """
const [text, subject] = arguments;
const hasText = (it) => [...it.childNodes].some((node) => node.textContent === text) || it.textContent === text || it.ariaLabel === text;
const matches = (it) => (subject ? it.ariaLabel === `${text}: ${subject}` || (hasText(it) && it.closest('.menu')?.ariaLabel === subject) : hasText(it));
const candidates = ['dialog', 'main', 'body'].flatMap((scope) => [...document.querySelectorAll(`${scope} :is(a, button:enabled)`)]).filter(matches);
const visible = candidates.find((it) => it.checkVisibility());
const menu = candidates.find((it) => it.closest('.menu'))?.closest('.menu-anchor').firstChild;
return visible ? [visible, false] : [menu, true];
"""


class Browser:
    def __init__(self, cluster, axe, screenshots):
        self.cluster, self.axe, self.screenshots, self.errors = cluster, axe, screenshots, []
        # The non-fatal failures that the current test has recorded.
        self.failures = []
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium") or shutil.which("chromium-browser")
        for argument in [
            "--headless=new", "--disable-dev-shm-usage", "--disable-gpu", "--lang=en", "--no-proxy-server", "--no-first-run", "--hide-scrollbars",
            "--force-prefers-reduced-motion", "--font-render-hinting=none", "--disable-lcd-text",
            "--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-default-apps",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            # Chromium has no sandbox for root.
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]:
            options.add_argument(argument)
        options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
        self.driver = webdriver.Chrome(options=options, service=Service(shutil.which("chromedriver")))
        self.driver.set_script_timeout(TIMEOUT_S)
        self.prepare_window()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.driver.quit()

    def prepare_window(self):
        self.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": WATCH})
        self.screen("light")

    def screen(self, name, scale=1):
        width, height, colors = SCREENS[name]
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False})
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": colors}]})

    def js(self, expression, *values):
        return self.driver.execute_script(f"return {expression}", *values)

    def read_errors(self):
        """Appends new errors from the browser's JavaScript console to `errors`.

        Returns whether a network interface was added or removed, which makes Chromium abort all requests, even to loopback.
        """
        new = [it["message"] for it in self.driver.get_log("browser")]
        self.errors += [it for it in new if "ERR_NETWORK_CHANGED" not in it]
        return any("ERR_NETWORK_CHANGED" in it for it in new)

    def crashes(self):
        """Removes the uncaught exceptions from `errors`, and returns them."""
        found = [it for it in self.errors if "Uncaught" in it]
        self.errors = [it for it in self.errors if it not in found]
        return found

    def tolerate_errors(self, *texts):
        """Discards the errors that contain one of `texts`, if there are any."""
        self.read_errors()
        self.errors = [it for it in self.errors if not any(text in it for text in texts)]

    def expect_errors(self, *texts):
        """Waits for a JavaScript console error that contains one of `texts`, then discards all such errors."""
        expected = lambda error: any(text in error for text in texts)
        until(f"an error with {texts}", lambda: self.read_errors() or any(map(expected, self.errors)))
        self.errors = [it for it in self.errors if not expected(it)]

    def open(self, address, host=None):
        """Loads a page from scratch, and returns the load time in milliseconds."""
        for _ in range(5):
            # Forces a full load. Otherwise only the URL fragment would change.
            self.driver.get("about:blank")
            try:
                self.driver.get(f"http://{host or self.cluster.here.http}/{address}")
            except WebDriverException as error:
                if "ERR_NETWORK_CHANGED" not in error.msg:
                    raise
                continue
            took_ms, is_broken, crashes = until(address, lambda: any(state := (self.js("window.loadedMs"), self.read_errors(), self.crashes())) and state)
            assert not crashes, f"{address}: {crashes}"
            if not is_broken:
                return took_ms
        raise AssertionError(f"the network changed each time that {address} was loaded")

    def texts(self, selector):
        return self.js("[...document.querySelectorAll(arguments[0])].map((it) => it.innerText)", selector)

    def sees(self, *texts, within="main"):
        for text in texts:
            until(f"{text!r} in {within}", lambda: any(text in it for it in self.texts(within)))

    def counts(self, selector, count):
        until(f"{count} of {selector}", lambda: len(self.texts(selector)) == count)

    def press(self, text, of=None):
        """Clicks the first visible button or link with this text or label, and prefers one in a dialog.

        `of` names its row. If the row's menu contains the button, the menu is opened first.
        """
        def click():
            element, is_menu = self.driver.execute_script(FIND_BUTTON, text, of)
            if element:
                element.click()
            return element and not is_menu

        until(text, click)

    def fill(self, within, **fields):
        for name, value in fields.items():
            field = self.driver.find_element(By.CSS_SELECTOR, f"{within} :is([name={name}], #{name})")
            if field.tag_name == "select":
                Select(field).select_by_value(value)
            elif value is True:
                field.click()
            elif field.get_attribute("type") == "datetime-local":
                # The keystrokes for a date depend on the locale, so the value is set directly.
                self.js("arguments[0].value = arguments[1], arguments[0].dispatchEvent(new Event('input', { bubbles: true }))", field, value)
            else:
                field.clear()
                field.send_keys(value)

    def sign_in(self, user=USER, secret=SECRET):
        self.sees("Sign in", within="h1")
        self.fill("main", access_key=user, secret_key=secret)
        self.press("Sign in")

    def enter(self, node):
        """Signs in at a node."""
        self.open("#/", node.http)
        self.sign_in()
        self.sees(USER, within="header")
        self.expect_errors("status of 401")

    def try_command(self, within):
        """Checks that the displayed command targets this cluster and that `raftmq` accepts its syntax. Returns the command."""
        [line], here = self.texts(f"{within} .command"), self.cluster.here
        endpoint = self.cluster.endpoint()
        name, *words = shlex.split(line)
        assert name == "raftmq" and (f"--admin {here.admin}" in line or f"--endpoint {endpoint}" in line), line
        words = ["127.0.0.1:1" if word in (here.admin, endpoint) else word for word in words]
        tried = subprocess.run([self.cluster.raftmq, *words], env={}, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert tried.returncode == UNAVAILABLE, f"{line}: {tried.stderr}"
        return line

    def act(self, button, request, of=None, preview=None, **fields):
        """Presses a button, submits its dialog, and waits for `request` in the audit log. Returns the displayed command."""
        audited = lambda: self.cluster.here.audited().count(request)
        before = audited()
        self.press(button, of)
        self.counts("dialog.modal", 1)
        self.fill("dialog.modal", **fields)
        command = self.try_command("dialog.modal")
        if preview:
            if self.texts("dialog.modal [type=submit]") == ["Preview"]:
                assert "--execute" not in command, command
                self.press("Preview")
            self.sees(preview, within="dialog [aria-live]")
            assert audited() == before, "the preview changed something"
            command = self.try_command("dialog.modal")
            assert "--execute" in command and self.texts("dialog.modal .primary.danger"), command
        self.driver.find_element(By.CSS_SELECTOR, "dialog.modal [type=submit]").click()
        until(f"{button} to finish", lambda: self.js("!!document.querySelector('[role=alert]') || !document.querySelector('dialog.modal') && isLoaded()"))
        assert not self.texts("[role=alert]"), self.texts("[role=alert]")
        until(f"{request} in the audit log", lambda: audited() > before)
        return command

    def faults(self):
        """Returns the problems of the current page: alerts, horizontal overflow and axe-core violations."""
        found = self.texts("[role=alert]")
        for size in ["200%", ""]:
            self.js("document.documentElement.style.fontSize = arguments[0]", size)
            if self.js("[document.documentElement, ...document.querySelectorAll('dialog, .dialog-body')].some((it) => it.scrollWidth > it.clientWidth + 1)"):
                found.append(f"too wide with text at {size or '100%'}")
        if not self.js("'axe' in window"):
            self.driver.execute_script(self.axe)
        violations = self.js("axe.run({ resultTypes: ['violations'] }).then((it) => it.violations)")
        return found + [f"{it['id']}: {it['nodes'][0]['html'][:200]}" for it in violations]

    def dialogs(self, seen):
        """Opens each dialog of the page in turn and yields the text of its button. Skips the buttons in `seen`."""
        selector = "main button[aria-haspopup=dialog]:enabled"
        name = "(it) => it.textContent || it.title"
        for text in self.js(f"[...document.querySelectorAll(arguments[0])].map({name})", selector):
            if text not in seen:
                seen.add(text)
                self.js(f"[...document.querySelectorAll(arguments[0])].find((it) => ({name})(it) === arguments[1]).click()", selector, text)
                until(f"the dialog of {text}", lambda: self.js("!!document.querySelector('dialog') && isLoaded()"))
                yield text
                self.js("document.querySelectorAll('dialog').forEach((it) => it.close())")
                self.counts("dialog", 0)

    def look(self, name):
        """Takes a screenshot, and records the faults of the page as failures."""
        self.screenshot(name)
        self.failures += [f"{name}: {fault}" for fault in self.faults()]

    def screenshot(self, name, whole_page=True):
        """Saves the page up to a height of 2000 pixels, or only the window if a dialog is open."""
        width, height, page_height, scale = self.js("[innerWidth, innerHeight, document.querySelector('dialog') ? 0 : document.body.scrollHeight, devicePixelRatio]")

        def resize(to):
            self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": width, "height": to, "deviceScaleFactor": scale, "mobile": False})

        resize(max(height, min(page_height, 2000)) if whole_page else height)
        image = self.driver.execute_cdp_cmd("Page.captureScreenshot", {})["data"]
        resize(height)
        (self.screenshots / f"{re.sub('[ /]', '-', name.lower())}.png").write_bytes(base64.b64decode(image))
