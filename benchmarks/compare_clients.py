"""The load generators of compare.py. A session connects one of them to a server, and yields a function that runs a load."""

import collections
import concurrent.futures
import contextlib
import json
import os
import queue
import subprocess
import tempfile
import threading
import time
import uuid

from compare_servers import ROOT, TARGET, Failure, cpu_us, fetch, output
from launcher import eventually, kill

PACED_IN_FLIGHT_MAX = 256
# Further threads would take CPU time from the servers.
CLIENT_THREADS = max(1, os.cpu_count() // 4)
# The time for which a peak runs before the measurement beside it, and after it.
PEAK_MARGIN_S = 0.5
RESULT_FIELDS = ["messages", "errors", "messages_per_s", "p50_us", "p99_us"]


class NativeClient:
    """Runs `raftmq bench`, which needs no warm-up."""

    def __init__(self, binary):
        self.binary = binary

    def cpu_us(self):
        return (os.times().children_user + os.times().children_system) * 1e6

    @contextlib.contextmanager
    def topic_session(self, server, protocol, cell, queue_count, seconds):
        """Uses new topics. It fails if the server finally stores fewer messages than it acknowledged."""
        self.server = server
        self.protocol = protocol
        self.acknowledged = collections.Counter()
        self.topic = self.create_topic(queue_count)
        self.peak_topic = self.create_topic(queue_count) if cell.row == "quiet" else self.topic
        if cell.row == "receive":
            self.send_batches(self.topic, 32, seconds)
        yield lambda seconds: self.run(cell, seconds)
        for topic, count in self.acknowledged.items():
            # RocketMQ indexes a message after acknowledging it, and a RaftMQ follower applies it later than the leader.
            eventually(f"the {count:,} acknowledged messages to be stored", lambda: server.stored(topic, queue_count) >= count)

    def create_topic(self, queue_count):
        topic = f"bench-{uuid.uuid4().hex[:8]}"
        self.server.create_topic(topic, queue_count)
        # A new topic may not have reached the name server yet.
        eventually("the first send", lambda: self.send(topic, self.protocol, 1, 0.02)["messages"], retry_on=Failure)
        return topic

    def bench(self, topic, protocol, seconds, *arguments):
        common = [f"--endpoint={self.server.address}", f"--topic={topic}", f"--seconds={seconds}", "--output=json"]
        if protocol == "remoting":
            common.append("--remoting")
        return json.loads(output("env", f"TOKIO_WORKER_THREADS={CLIENT_THREADS}", self.binary, "bench", *arguments, *common, timeout_s=seconds + 120))

    def send(self, topic, protocol, in_flight, seconds, *options):
        # Without a warm-up, the report counts every message that the server's CPU time includes.
        load = [f"--concurrency={in_flight}", "--connections=1", "--warmup-seconds=0", "--tag-and-key"]
        reply = self.bench(topic, protocol, seconds, "send", *load, *options)
        self.acknowledged[topic] += reply["messages"]
        return reply

    def send_batches(self, topic, in_flight, seconds):
        return self.send(topic, "remoting", in_flight, seconds, "--messages-per-request=32")

    def receive(self, count, seconds):
        """Remoting pulls commit no offsets, so they read the topic again until the time has passed."""
        replies = []
        while not replies or self.protocol == "remoting" and sum(it["elapsed_s"] for it in replies) < 0.9 * seconds:
            left = seconds - sum(it["elapsed_s"] for it in replies)
            replies.append(self.bench(self.topic, self.protocol, left, "receive", f"--group={self.topic}", f"--batch={count}"))
            if not replies[-1]["messages"]:
                raise Failure(f"no message was received: {replies[-1]['errors_by_cause']}")
        totals = {field: sum(it[field] for it in replies) for field in ["messages", "errors", "elapsed_s"]}
        return replies[0] | totals | {"messages_per_s": totals["messages"] / totals["elapsed_s"]}

    def run(self, cell, seconds):
        if cell.row not in ["quiet", "peak-receive"]:
            reply = self.run_alone(cell, seconds)
            return {field: reply[field] for field in RESULT_FIELDS}
        with concurrent.futures.ThreadPoolExecutor() as threads:
            peak = threads.submit(self.send_batches, self.peak_topic, cell.load, seconds + 2 * PEAK_MARGIN_S)
            time.sleep(PEAK_MARGIN_S)
            reply = self.send(self.topic, self.protocol, 1, seconds) if cell.row == "quiet" else self.receive(32, seconds)
        # The costs are reported per message of the peak.
        peak = peak.result()
        totals = {"messages": peak["messages"], "errors": peak["errors"] + reply["errors"], "peak_per_s": peak["messages_per_s"]}
        return {field: reply[field] for field in RESULT_FIELDS} | totals

    def run_alone(self, cell, seconds):
        if cell.row == "receive":
            return self.receive(cell.load, seconds)
        if cell.row == "end-to-end":
            options = [f"--group={self.topic}", f"--rate={cell.load}", "--warmup-seconds=0"]
            return self.bench(self.topic, self.protocol, seconds, "end-to-end", *options)
        options = {
            "send": [],
            "paced": [f"--rate={cell.load}"],
            "large": [f"--body-bytes={64 << 10}"],
            "batches": ["--messages-per-request=32"],
            "small-batches": ["--messages-per-request=128", "--body-bytes=100"],
        }[cell.row]
        return self.send(self.topic, self.protocol, PACED_IN_FLIGHT_MAX if cell.row == "paced" else cell.load, seconds, *options)


class JavaClient:
    """Controls the JVM that runs java/Load.java."""

    REPLY_TIMEOUT_S = 300

    def __init__(self, cleanup):
        library = fetch("clients")
        home = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-bench-"))
        sources = [ROOT / f"benchmarks/java/{name}.java" for name in ["Application", "ApplicationClients", "Load"]]
        output("javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", library / "*", "-d", home, *sources)
        # The serial collector takes the least CPU time from the servers.
        options = ["-Xms1g", "-Xmx1g", "-XX:+UseSerialGC", "-XX:+AlwaysPreTouch", "-Drocketmq.log.level=warn"]
        with open(TARGET / "bench/client.log", "w") as errors:
            self.process = subprocess.Popen(
                ["java", *options, f"-Duser.home={home}", "-cp", f"{home}:{library}/*", "Load"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True,
            )
        cleanup.callback(kill, self.process)
        self.replies = queue.SimpleQueue()
        threading.Thread(target=self.read_replies, daemon=True).start()

    def read_replies(self):
        for line in self.process.stdout:
            if line.startswith("reply "):
                self.replies.put(json.loads(line.removeprefix("reply ")))
        self.replies.put({"failure": "the JVM exited"})

    def command(self, *words, seconds=0):
        print(*words, file=self.process.stdin, flush=True)
        try:
            reply = self.replies.get(timeout=seconds + self.REPLY_TIMEOUT_S)
        except queue.Empty:
            # A late reply would be mistaken for the reply to the next command.
            kill(self.process)
            reply = {"failure": f"no reply within {self.REPLY_TIMEOUT_S} s"}
        if "failure" in reply:
            raise Failure(f"the Java client's command `{words[0]}` failed: {reply['failure']}; see {TARGET}/bench/client.log")
        return reply

    def cpu_us(self):
        return cpu_us(self.process.pid)

    @contextlib.contextmanager
    def application_session(self, server, protocol, cell, queue_count, wait_s):
        """Starts the services of an application. Each result includes the duration of that start."""
        def run(seconds, wait_s=wait_s):
            return started | self.command("run", cell.rate(), seconds, wait_s, seconds=seconds + wait_s)

        addresses = [server.address, server.endpoint(protocol)]
        started = self.command("start", protocol, *addresses, *cell.shape(), queue_count, wait_s, seconds=wait_s)
        try:
            yield run
        finally:
            self.command("stop")
