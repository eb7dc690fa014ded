"""The load generators of compare.py. A session connects one of them to a server, and yields a function that runs a load."""

import contextlib
import json
import os
import queue
import subprocess
import tempfile
import threading
import uuid

from compare_servers import ROOT, TARGET, Failure, cpu_us, fetch, output
from launcher import eventually, kill

# From this number of requests in flight, the Java client sends asynchronously instead of from threads.
ASYNC_FROM = 256


class Client:
    @contextlib.contextmanager
    def topic_session(self, server, protocol, cell):
        """Uses a new topic. It fails if the server finally stores fewer messages than it acknowledged."""
        self.server = server
        self.protocol = protocol
        self.topic = f"bench-{uuid.uuid4().hex[:8]}"
        server.create_topic(self.topic)
        with self.connected(cell):
            yield lambda seconds: self.count(self.send(cell, seconds))
            # RocketMQ indexes a message after acknowledging it, and a RaftMQ follower applies it later than the leader.
            acknowledged = server.acknowledged[self.topic]
            eventually(f"the {acknowledged:,} acknowledged messages to be stored", lambda: server.stored(self) >= acknowledged, 10)

    def count(self, reply):
        self.server.acknowledged[self.topic] += reply["messages"]
        return {field: reply[field] for field in ["messages", "errors", "messages_per_s", "p50_us", "p99_us"]}


class NativeClient(Client):
    """Runs `raftmq bench`, which needs no warm-up."""

    def __init__(self, binary):
        self.binary = binary

    def cpu_us(self):
        return (os.times().children_user + os.times().children_system) * 1e6

    @contextlib.contextmanager
    def connected(self, cell):
        # A new topic may not have reached the name server yet.
        eventually("the first send", lambda: self.count(self.bench(["send", "--concurrency=1"], 0.02))["messages"], retry_on=Failure)
        yield

    def bench(self, arguments, seconds):
        # Without a warm-up, the report counts every message that the server's CPU time includes.
        common = [f"--endpoint={self.server.address}", f"--topic={self.topic}", f"--seconds={seconds}", "--warmup-seconds=0"]
        reply = json.loads(output(self.binary, "bench", *arguments, *common, "--output=json", timeout_s=seconds + 120))
        if reply.get("missing"):
            raise Failure(f"{reply['missing']} acknowledged messages were not delivered")
        return reply

    def send(self, cell, seconds):
        if cell.row == "end-to-end":
            return self.bench(["end-to-end", f"--group={self.topic}", f"--rate={cell.load}"], seconds)
        in_flight = ASYNC_FROM if cell.row == "paced" else cell.load
        arguments = ["send", f"--concurrency={in_flight}", f"--connections={min(in_flight, 4)}"]
        arguments += {
            "send": [],
            "paced": [f"--rate={cell.load}"],
            "large": [f"--body-bytes={64 << 10}"],
            "batches": ["--messages-per-request=32", "--body-bytes=100"],
        }[cell.row]
        if self.protocol == "remoting":
            arguments.append("--remoting")
        return self.bench(arguments, seconds)


class JavaClient(Client):
    """Controls the JVM that runs java/Load.java."""

    REPLY_TIMEOUT_S = 300

    def __init__(self, cleanup):
        library = fetch("clients")
        home = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-bench-"))
        sources = [ROOT / f"benchmarks/java/{name}.java" for name in ["Application", "ApplicationClients", "Clients", "Load"]]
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
    def connected(self, cell):
        self.count(self.command("connect", self.protocol, self.server.endpoint(self.protocol), self.topic))
        try:
            if cell.row == "end-to-end":
                self.count(self.command("subscribe"))
            yield
        finally:
            self.command("close")

    def send(self, cell, seconds):
        commands = {"send": "async" if cell.load >= ASYNC_FROM else "threads", "paced": "paced", "end-to-end": "deliver"}
        return self.command(commands[cell.row], cell.load, seconds, seconds=seconds)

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
