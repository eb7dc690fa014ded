"""Measures `raftmq topic move --rate 0` between two broker groups of three nodes against the rate of the disk. Needs Linux.

There are two kinds of disks:

- plain: all nodes share the disk of TMPDIR, so each replica of the target gets a third of its rate.
- limited: each node has a loop device with a write limit, as in deploy/k8s-test.sh. It needs root and cgroup v1.

The disk's rate is that of a sequential write followed by an fsync. The move's rate is the topic's stored bytes divided by
the duration of the whole command. The source has just written the backlog, so it usually reads from the page cache.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launcher import broker_arguments, eventually, kill, stderr_without_audit, wait_until_ready

PORT = int(os.environ.get("BENCH_PORT", "9081"))
ENDPOINT = f"127.0.0.1:{PORT}"
MIB = 1 << 20
SOURCE = "broker-a"
TARGET = "broker-b"
REPLICAS = 3
BODY_SIZES = [1 << 10, 64 << 10]
BACKLOG_BYTES = {"plain": 512 * MIB, "limited": 128 * MIB}
LIMITED_BYTES_PER_SECOND = 16 * MIB
# The lowest allowed rate of a move, relative to the disk's rate per replica.
RATIO_MIN = 0.5
BLKIO = Path("/sys/fs/cgroup/blkio")


def run(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=120).stdout


class PlainDisks:
    """One directory per node on a shared disk."""

    replicas_per_disk = REPLICAS
    probe_bytes = 512 * MIB

    def __init__(self, stack):
        self.root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmq-move-")))
        self.directories = [self.root / str(node) for node in range(2 * REPLICAS)]
        for directory in self.directories:
            directory.mkdir()

    def limited(self):
        return contextlib.nullcontext()

    def write_rate(self):
        """Returns the bytes per second of a sequential write and an fsync on a disk of the target."""
        block = os.urandom(MIB)
        with tempfile.TemporaryFile(dir=self.directories[-1]) as file:
            begin = time.monotonic()
            for _ in range(self.probe_bytes // MIB):
                file.write(block)
            file.flush()
            os.fsync(file.fileno())
            return self.probe_bytes / (time.monotonic() - begin)


class LimitedDisks(PlainDisks):
    """One loop device per node. This process joins a new cgroup, which the nodes inherit."""

    replicas_per_disk = 1
    probe_bytes = LIMITED_BYTES_PER_SECOND

    def __init__(self, stack):
        if not os.access(BLKIO, os.W_OK):
            sys.exit(f"rate-limited disks need write access to {BLKIO}; run as root with cgroup v1")
        super().__init__(stack)
        for directory in self.directories:
            image = directory.with_suffix(".img")
            run("truncate", "--size=4G", image)
            run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
            run("mount", "-o", "loop", image, directory)
            stack.callback(run, "umount", directory)
        parent = BLKIO / Path("/proc/self/cgroup").read_text().split(":blkio:/")[1].split("\n")[0]
        self.cgroup = parent / self.root.name
        self.cgroup.mkdir()
        stack.callback(self.cgroup.rmdir)
        (self.cgroup / "cgroup.procs").write_text(str(os.getpid()))
        stack.callback((parent / "cgroup.procs").write_text, str(os.getpid()))

    def set_limit(self, bytes_per_second):
        for directory in self.directories:
            device = directory.stat().st_dev
            (self.cgroup / "blkio.throttle.write_bps_device").write_text(f"{os.major(device)}:{os.minor(device)} {bytes_per_second}")

    @contextlib.contextmanager
    def limited(self):
        self.set_limit(LIMITED_BYTES_PER_SECOND)
        try:
            yield
        finally:
            self.set_limit(0)


class Cluster:
    """A name server and the two broker groups."""

    def __init__(self, stack, binary, directories, log):
        def spawn(*arguments):
            stack.callback(kill, subprocess.Popen([binary, *arguments], env={"RUST_LOG": "error", **os.environ}, stderr=log))

        self.binary = binary
        spawn("namesrv", f"--listen={ENDPOINT}", f"--http-listen=127.0.0.1:{PORT + 3}")
        unused = iter(directories)
        for group, base in [(SOURCE, PORT), (TARGET, PORT + 100)]:
            ports = {node: range(base + 10 * node, base + 10 * node + 4) for node in range(1, REPLICAS + 1)}
            peer_ports = {node: own[1] for node, own in ports.items()}
            for node, own in ports.items():
                arguments = broker_arguments(node, next(unused) / "data", own, peer_ports)
                spawn(*arguments, f"--broker-group={group}", f"--name-servers={ENDPOINT}")
            for own in ports.values():
                wait_until_ready(own[3])
            # The creation succeeds once the broker group has joined the cluster.
            eventually(f"{group} to join", lambda: self.create(f"ready-{group}", group), retry_on=subprocess.CalledProcessError)

    def command(self, *arguments):
        return run(self.binary, *arguments, f"--endpoint={ENDPOINT}", "--output=json")

    def create(self, topic, group):
        return self.command("topic", "create", topic, f"--broker-groups={group}")

    def describe(self, topic):
        description = json.loads(self.command("topic", "describe", topic))
        return {**description["topic"], "messages": sum(queue["message_count"] for queue in description["queues"])}

    def fill(self, topic, body_bytes, backlog_bytes):
        """Creates a topic in the source, and sends at least `backlog_bytes` to it."""
        def send_some():
            # The rate bounds the amount by which the last second exceeds the backlog.
            self.command(
                "bench", "send", f"--topic={topic}", f"--body-bytes={body_bytes}", f"--rate={backlog_bytes // body_bytes // 3}",
                f"--messages-per-request={(128 << 10) // body_bytes}", "--concurrency=16", "--seconds=1", "--warmup-seconds=0.1",
            )
            return self.describe(topic)["stored_bytes"] >= backlog_bytes

        self.create(topic, SOURCE)
        eventually(f"a backlog of {backlog_bytes} bytes", send_some, timeout_s=60, interval_s=0)

    def move(self, topic):
        """Moves a topic to the target, and returns its stored bytes and the duration in seconds."""
        before = self.describe(topic)
        begin = time.monotonic()
        self.command("topic", "move", topic, f"--to={TARGET}", "--rate=0", "--execute")
        seconds = time.monotonic() - begin
        after = self.describe(topic)
        if after["broker_groups"] != [TARGET] or after["messages"] != before["messages"]:
            sys.exit(f"the move did not transfer {before['messages']} messages to {TARGET}: {after}")
        return before["stored_bytes"], seconds


def measure(binary, kind):
    """Prints one row per message size, and yields a message for each target that was missed."""
    # The user's profile may hold the addresses and credentials of another cluster.
    os.environ["XDG_CONFIG_HOME"] = "/nonexistent"
    for name in ["RAFTMQ_PROFILE", "RAFTMQ_ADMIN"]:
        os.environ.pop(name, None)
    print("\n| disk | message | backlog MiB | seconds | move MiB/s | disk MiB/s | target replicas per disk | share of the disk's rate |")
    print("|---|---|---|---|---|---|---|---|", flush=True)
    # The log filter outlives the cgroup, so it must start outside it.
    log = stderr_without_audit()
    with contextlib.ExitStack() as stack:
        disks = LimitedDisks(stack) if kind == "limited" else PlainDisks(stack)
        with disks.limited():
            disk_rate = statistics.median(disks.write_rate() for _ in range(3))
        cluster = Cluster(stack, binary, disks.directories, log)
        for body_bytes in BODY_SIZES:
            topic = f"backlog-{body_bytes}"
            cluster.fill(topic, body_bytes, BACKLOG_BYTES[kind])
            with disks.limited():
                stored_bytes, seconds = cluster.move(topic)
            move_rate = stored_bytes / seconds
            ratio = move_rate * disks.replicas_per_disk / disk_rate
            print(
                f"| {kind} | {body_bytes >> 10} KiB | {stored_bytes / MIB:,.0f} | {seconds:.1f} | {move_rate / MIB:,.1f} "
                f"| {disk_rate / MIB:,.1f} | {disks.replicas_per_disk} | {100 * ratio:.0f} % |",
                flush=True,
            )
            if ratio < RATIO_MIN:
                yield f"the move of {topic} reached {100 * ratio:.0f} % of the {kind} disk's rate; the minimum is {100 * RATIO_MIN:.0f} %"
