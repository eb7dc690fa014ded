"""Measures how the costs of one node grow with its stored messages. Needs Linux.

    large.py BINARY [STEP...]

The steps are fill, restart, drain, backup, timers and expire, and run in the given order. MILLIONS sets the number of messages
of `fill`, 20 by default. A million takes about 0.4 GB in TMPDIR, and as much again during `backup`. `expire` waits 15 minutes.

The node has 1 GiB. Half of the messages go to the topic `orders`, and 1 % to each of 50 others. Each has a tag, a key and 64
bytes. CPU times and byte counts are the broker's, and depend little on other load. Rates and latencies need an idle machine.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launcher import broker_arguments, eventually, has_setting, kill, stderr_without_audit, wait_until_ready

PORT = int(os.environ.get("BENCH_PORT", "9081"))
MIB = 1 << 20
MESSAGES = int(float(os.environ.get("MILLIONS", "20")) * 1e6)
SMALL_TOPICS = [f"small-{number}" for number in range(50)]
DEDUPLICATION_WINDOW_S = 600


class Node:
    def __init__(self, binary, directory):
        self.binary, self.directory = binary, directory
        self.last_send = time.monotonic()
        self.start()

    def start(self):
        arguments = broker_arguments(1, self.directory / "data", range(PORT, PORT + 4), {1: PORT + 1})
        command = [self.binary, *arguments, "--memory-limit=1GiB", "--retention-check-interval=5s"]
        self.process = subprocess.Popen(command, env={"RUST_LOG": "error", **os.environ}, stderr=stderr_without_audit())
        wait_until_ready(PORT + 3)

    def spawn(self, *arguments):
        command = [self.binary, *map(str, arguments), f"--endpoint=127.0.0.1:{PORT}", "--output=json"]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def run(self, *arguments):
        return output_of(self.spawn(*arguments))

    def sender(self, topic, *options):
        return self.spawn("bench", "send", f"--topic={topic}", "--body-bytes=64", "--tag-and-key", "--connections=1", "--warmup-seconds=0", *options)

    def counters(self):
        """Returns the CPU seconds of the process, and the bytes that it has read and written."""
        process = Path(f"/proc/{self.process.pid}")
        ticks = (process / "stat").read_text().rsplit(")", 1)[1].split()[11:13]
        io = dict(line.split(": ") for line in (process / "io").read_text().splitlines())
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"), int(io["rchar"]), int(io["wchar"])

    def measure(self, action):
        """Runs an action that returns its number of messages. Returns that number, and a description of their cost."""
        before, begin = self.counters(), time.monotonic()
        count = max(action(), 1)
        cpu_s, read, written = ((new - old) / count for old, new in zip(before, self.counters()))
        rate = count / (time.monotonic() - begin)
        return count, f"{rate:,.0f}/s; per message: CPU {cpu_s * 1e6:.1f} us, read {read:,.0f} B, written {written:,.0f} B"

    def files(self, name):
        return [path for path in (self.directory / "data" / name).rglob("*") if path.is_file()]

    def mib(self, name):
        total = 0
        for path in self.files(name):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
        return total / MIB

    def sizes(self):
        resident_pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
        return (f"log {self.mib('log'):,.0f} MiB, state store {self.mib('state'):,.0f} MiB, snapshots {self.mib('snapshots'):,.0f} MiB, "
                f"resident {resident_pages * os.sysconf('SC_PAGE_SIZE') / MIB:.0f} MiB")

    def evict(self):
        """Drops the node's files from the page cache."""
        os.sync()
        for path in self.files(""):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def output_of(process):
    output = process.communicate()[0]
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return json.loads(output.splitlines()[-1]) if output else None


def send_round(node, seconds=10):
    """Sends to all topics for a time, and returns the number of messages."""
    options = ["--messages-per-request=100", f"--seconds={seconds}"]
    senders = [node.sender(topic, "--concurrency=1", *options) for topic in SMALL_TOPICS]
    senders.append(node.sender("orders", f"--concurrency={len(SMALL_TOPICS)}", *options))
    count = sum(output_of(sender)["messages"] for sender in senders)
    node.last_send = time.monotonic()
    return count


def fill(node):
    """Sends at full speed."""
    total = 0
    while total < MESSAGES:
        count, cost = node.measure(lambda: send_round(node))
        total += count
        print(f"  {total / 1e6:.1f} million: {cost}; {node.sizes()}")


def restart(node):
    """Kills the node, and measures its start and the first sends with a cold page cache."""
    kill(node.process)
    node.evict()
    begin = time.monotonic()
    node.start()
    ready_s = time.monotonic() - begin
    report = output_of(node.sender("orders", "--concurrency=4", "--messages-per-request=100", "--seconds=1"))
    print(f"  ready after {ready_s:.1f} s; the slowest of the first sends took {report['max_us'] / 1000:.0f} ms")


def consume(node, topic):
    node.run("group", "create", topic)
    node.evict()
    count, cost = node.measure(lambda: node.run("bench", "receive", f"--topic={topic}", f"--group={topic}")["messages"])
    print(f"  {topic}: {count:,} messages at {cost}")


def drain(node):
    """Consumes old messages from disk: first a topic with half of the traffic, and then one with 1 %."""
    for topic in "orders", SMALL_TOPICS[7]:
        consume(node, topic)


def backup(node):
    """Makes a full backup, and an incremental one after a second of sends."""
    for name in "full", "incremental":
        read_before, begin = node.counters()[1], time.monotonic()
        node.run("backup", "create", node.directory / "backup")
        print(f"  {name}: {time.monotonic() - begin:.0f} s; the node read {(node.counters()[1] - read_before) / MIB:,.0f} MiB")
        send_round(node, seconds=1)
    shutil.rmtree(node.directory / "backup")


def timers(node):
    """Schedules messages that are due in random order, and consumes them."""
    node.run("topic", "create", "later", "--type=delay")
    count = output_of(node.sender("later", "--concurrency=4", "--messages-per-request=100", "--seconds=5", "--due-in-seconds=7"))["messages"]
    node.last_send = time.monotonic()
    has_fired = lambda: sum(int(queue["max_offset"]) for queue in node.run("topic", "describe", "later")["queues"]) >= count
    eventually("the timers", has_fired, timeout_s=600, interval_s=1)
    consume(node, "later")


def expire(node):
    """Lets retention delete all messages, and reports the sizes until five minutes after the deduplication window."""
    print(f"  before: {node.sizes()}")
    if has_setting(node.binary, "expire_unconsumed"):
        node.run("config", "set", "expire_unconsumed", "true", "--execute")
    node.run("config", "set", "retention", "10s", "--execute")
    while (idle_s := time.monotonic() - node.last_send) < DEDUPLICATION_WINDOW_S + 300:
        time.sleep(60)
        print(f"  {idle_s / 60 + 1:.0f} min after the last send: {node.sizes()}")


def main():
    steps = {step.__name__: step for step in (fill, restart, drain, backup, timers, expire)}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(steps):
        sys.exit(__doc__)
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory(prefix="raftmq-large-") as directory:
        node = Node(sys.argv[1], Path(directory))
        try:
            for topic in "orders", *SMALL_TOPICS:
                node.run("topic", "create", topic)
            for name in sys.argv[2:] or steps:
                print(f"{name}:")
                steps[name](node)
        finally:
            kill(node.process)


if __name__ == "__main__":
    main()
