"""Tests backups and tiered storage against an S3 server, and benchmarks tiered storage. Takes about six minutes.

The argument is a raftmq binary built with the `object-store` feature. The server is MinIO: $MINIO, or `minio` on the
PATH. A proxy in this script throttles the link to MinIO, so that the link is the bottleneck instead of the CPU.
The exit code is 1 if a check fails. Measurements never fail the run, and are only meaningful for a release build.
"""

import contextlib
import hashlib
import hmac
import json
import os
import queue
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from launcher import Timeout, broker_arguments, eventually, kill, request, stderr_without_audit, wait_until_ready

MIB = 1 << 20
# The bandwidth and delay in each direction. All connections share the bandwidth.
LINK_BYTES_PER_S, LINK_DELAY_S = 100_000_000 // 8, 0.01
BODY, BACKLOG, SEGMENT = 16 << 10, 192 * MIB, 16 * MIB
# The steady load, in 1 KiB messages per second, and the duration of each phase.
RATE, SECONDS = 500, 5
# The number of pairs of quiet and loaded phases. The table reports the medians.
ROUNDS = 3
KEY, SECRET = "raftmq", os.urandom(16).hex()
BACKUPS, TIER = "s3://bucket/backups", "s3://bucket/tier"


class Link:
    """One direction of the throttled link."""

    def __init__(self):
        self.lock, self.free_at, self.bytes = threading.Lock(), 0, 0

    def take(self, source, chunks):
        with contextlib.suppress(OSError):
            while chunk := source.recv(1 << 16):
                with self.lock:
                    self.free_at = max(self.free_at, time.monotonic()) + len(chunk) / LINK_BYTES_PER_S
                    self.bytes += len(chunk)
                    due = self.free_at + LINK_DELAY_S
                chunks.put((due, chunk))
        chunks.put(None)

    def carry(self, source, target):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        chunks = queue.Queue(4)
        thread(self.take, source, chunks)
        for due, chunk in iter(chunks.get, None):
            time.sleep(max(0, due - time.monotonic()))
            with contextlib.suppress(OSError):
                target.sendall(chunk)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)


def thread(work, *arguments):
    started = threading.Thread(target=work, args=arguments, daemon=True)
    started.start()
    return started


def proxy(listener):
    def connect(client):
        with client, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", MINIO_PORT)) as server:
            requests = thread(UP.carry, client, server)
            DOWN.carry(server, client)
            requests.join()

    while True:
        thread(connect, listener.accept()[0])


def free_ports():
    """Yields free ports below the ephemeral range, so that no outgoing connection takes one during a restart."""
    for port in range(20000 + os.getpid() % 9000, 32768):
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


def s3(method, path, query="", body=None):
    """Sends a signed S3 request through the throttled link."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = {"host": f"127.0.0.1:{LINK_PORT}", "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
    names, scope = ";".join(headers), f"{now[:8]}/us-east-1/s3/aws4_request"
    lines = [method, path, query, *map(":".join, headers.items()), "", names, "UNSIGNED-PAYLOAD"]
    text = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256("\n".join(lines).encode()).hexdigest()])
    signed = f"AWS4{SECRET}".encode()
    for part in [*scope.split("/"), text]:
        signed = hmac.digest(signed, part.encode(), "sha256")
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={KEY}/{scope}, SignedHeaders={names}, Signature={signed.hex()}"
    return request(LINK_PORT, f"{path}?{query}".rstrip("?"), method, body, headers)


def until(is_so, seconds=30):
    """Polls the condition, and returns whether it became true before the timeout."""
    with contextlib.suppress(Timeout):
        return eventually("a condition", is_so, seconds, interval_s=0.2)
    return False


def check(what, is_so, detail=""):
    print(f"{time.monotonic() - BEGUN:4.0f} s {'ok' if is_so else 'FAILED'}: {what}", detail, file=sys.stderr)
    if not is_so:
        failures.append(what)


def start(*command, env=None, **options):
    processes.append(subprocess.Popen(list(map(str, command)), env={**ENV, **(env or {})}, text=True, **options))
    return processes[-1]


def minio():
    keys = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    options = ["--quiet", f"--address=127.0.0.1:{MINIO_PORT}", f"--certs-dir={TEMP}/certs"]
    process = start(MINIO, "server", *options, TEMP / "minio", env=keys, stdout=sys.stderr)
    wait_until_ready(MINIO_PORT, "/minio/health/cluster")
    return process


def brokers(nodes, *options):
    """Starts a broker group. `nodes` maps each data directory name to its client, peer, admin and HTTP ports."""
    peer_ports = {number: ports[1] for number, ports in enumerate(nodes.values(), 1)}
    group = [start(
        RAFTMQ, *broker_arguments(number, TEMP / name, ports, peer_ports),
        "--auto-create-topics", "--auto-create-groups", f"--segment-size={SEGMENT}B", "--retention-check-interval=1s", *options,
        stderr=stderr_without_audit(),
    ) for number, (name, ports) in enumerate(nodes.items(), 1)]
    for ports in nodes.values():
        wait_until_ready(ports[3])
    return group


def attempt(*arguments, env=None):
    """Runs a raftmq command. Returns its output and its error message, which is empty on success."""
    process = start(RAFTMQ, *arguments, "--output=json", env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    printed, error = process.communicate(timeout=90)
    return printed, f"exit code {process.returncode}: {error.strip()}" if process.returncode else ""


def raftmq(*arguments):
    printed, error = attempt(*arguments)
    if error:
        sys.exit(f"raftmq {' '.join(map(str, arguments))}: {error}")
    return json.loads(printed.splitlines()[-1])


def count(topic):
    return sum(each["message_count"] for each in raftmq("topic", "describe", topic)["queues"])


def fill(topic, size):
    """Sends about `size` bytes at 16 MiB/s, or at the group's maximum rate if that is lower."""
    while size > 0:
        options = [f"--body-bytes={BODY}", "--rate=1024", "--concurrency=32", f"--seconds={max(size / BODY / 1024, 0.1)}"]
        size -= BODY * raftmq("bench", "send", f"--topic={topic}", "--warmup-seconds=0", *options)["messages"]


def steady(what, seconds=SECONDS):
    sent = raftmq("bench", "send", "--topic=steady", f"--rate={RATE}", f"--seconds={seconds}")
    check(f"sends succeed {what}", sent["messages"] and not sent["errors"], sent["errors_by_cause"] or "")
    return sent


def latency(what, phases):
    """Returns a table row with the medians of several `steady` results, and the p99 of each result."""
    rate, p50, p99 = (statistics.median(sent[name] for sent in phases) for name in ["messages_per_s", "p50_us", "p99_us"])
    each = ", ".join(f"{sent['p99_us'] / 1000:.1f}" for sent in phases)
    return f"sends {what}", f"{rate:,.0f}/s, p50 {p50 / 1000:.1f} ms, p99 {p99 / 1000:.1f} ms ({each})"


def drain(topic, group, wanted, *options):
    """Receives all messages, and returns the throughput in body bytes per second."""
    read = raftmq("bench", "receive", f"--topic={topic}", f"--group={group}", "--concurrency=8", "--seconds=60", *options)
    detail = f"{read['messages']} of {wanted}, errors: {read['errors_by_cause']}"
    check(f"the group {group} receives all of {topic}", read["messages"] == wanted, detail)
    return read["mib_per_s"] * MIB


def metric(name):
    pages = "".join(request(ports[3], "/metrics").decode() for ports in NODES.values())
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", pages, re.MULTILINE)))


def local(files):
    """Returns the largest total size on any node of the files that match a glob pattern."""
    while True:
        with contextlib.suppress(FileNotFoundError):
            return max(sum(file.stat().st_size for file in (TEMP / name).glob(files)) for name in NODES)


def backups():
    fill("saved", 12 * MIB)
    load, before = POOL.submit(steady, "during a backup", 4), UP.bytes
    time.sleep(1)
    first = raftmq("backup", "create", BACKUPS)
    whole, before = UP.bytes - before, UP.bytes
    load.result()
    check("a large file uses a multipart upload", re.search(rb"<ETag>[^<]*-\d", s3("GET", "/bucket", "list-type=2")))
    second = raftmq("backup", "create", BACKUPS)
    check("the second backup is incremental", UP.bytes - before < whole / 2, f"{UP.bytes - before} after {whole} bytes")
    names = [backup["name"] for backup in raftmq("backup", "list", BACKUPS)]
    check("list shows both backups", names == [first["name"], second["name"]])
    for name in names:
        check(f"{name} is intact", raftmq("backup", "verify", BACKUPS, f"--backup={name}")["backup"] == name)
    raftmq("backup", "restore", BACKUPS, f"--data-dir={TEMP}/restored")
    ports = [next(PORTS) for _ in range(4)]
    group = brokers({"restored": ports})
    list(POOL.map(lambda topic: drain(topic, "restored", count(topic), f"--endpoint=127.0.0.1:{ports[0]}"), ["saved", "steady"]))
    kill(*group)
    for verb in ["create", "list"]:
        _, error = attempt("backup", verb, BACKUPS, env={"AWS_SECRET_ACCESS_KEY": "wrong"})
        check(f"{verb} with a wrong key reports the authentication error", re.search("403 Forbidden|SignatureDoesNotMatch", error), error)


def outage(server):
    def troubles():
        status = json.loads(attempt("cluster", "status")[0] or "{}")
        return " ".join(problem["summary"] for problem in status.get("problems", []))

    kill(server)
    load = POOL.submit(steady, "while the store is down", 4)
    receive = ["message", "receive", "backlog", "--group=outage"]
    _, error = attempt(*receive)
    check("receiving tiered messages fails, and the error names the store", f"in object store {TIER}" in error, error)
    check("cluster status names the store", until(lambda: TIER in troubles()), troubles())
    load.result()
    minio()
    check("tiered messages are readable after the store recovers", until(lambda: not attempt(*receive)[1]))


def run():
    """Yields the rows of the table."""
    server = minio()
    s3("PUT", "/bucket")
    s3("PUT", "/bucket/probe", body=bytes(24 * MIB))
    begin = time.monotonic()
    link = len(s3("GET", "/bucket/probe")) / (time.monotonic() - begin)
    yield f"link of {LINK_BYTES_PER_S * 8 / 1e6:.0f} Mbit/s, round trip {2000 * LINK_DELAY_S:.0f} ms: a plain download", f"{link / MIB:.1f} MiB/s"
    group = brokers(NODES)
    backups()

    fill("backlog", BACKLOG)
    # Seals the last segment of the backlog, and adds enough data to keep the link busy in all upload rounds.
    fill("saved", 8 * SEGMENT)
    wanted, before = count("backlog"), local("log/*.log")

    def restart(*options):
        """Restarts the group to empty its caches. No segment is old enough to upload unless `options` lower the age."""
        kill(*group)
        group[:] = brokers(NODES, f"--tiered-storage-url={TIER}", *options)

    quiet, loaded = [], []
    for number in range(ROUNDS):
        quiet.append(steady("without tiering"))
        # Limits the local read to the link's speed, so that local and remote reads use the same CPU time.
        raftmq("group", "create", f"local-{number}", f"--max-receive-rate={LINK_BYTES_PER_S // BODY}")
        read = POOL.submit(drain, "backlog", f"local-{number}", wanted)
        loaded.append(steady("during a backlog read from the disk"))
        read.result()
    yield latency("without tiering", quiet)
    yield latency("without tiering, during a backlog read at the speed of the link", loaded)

    quiet, loaded, speeds = [], [], []
    for _ in range(ROUNDS):
        restart()
        quiet.append(steady("between uploads"))
        restart("--local-retention=0")
        if not until(lambda: metric("raftmq_tier_written_bytes_total")):
            sys.exit(f"no segment was uploaded: {attempt('cluster', 'status')}")
        begin, first = time.monotonic(), UP.bytes
        loaded.append(steady("during uploads"))
        speeds.append((UP.bytes - first) / (time.monotonic() - begin))
    yield latency("between uploads", quiet)
    yield latency("during uploads", loaded)
    upload = statistics.median(speeds)
    yield "upload, with reading each object back", f"{upload / MIB:.1f} MiB/s, {100 * upload / link:.0f} % of the link"
    check("uploaded segments are deleted locally", until(lambda: local("log/*.log") < 2 * SEGMENT, 90))
    yield "log on the disk of a node, before and after", f"{before / MIB:.0f} MiB, {local('log/*.log') / MIB:.0f} MiB"
    # A snapshot flushes the state store to disk.
    for ports in NODES.values():
        raftmq("cluster", "snapshot", f"--admin=127.0.0.1:{ports[2]}")
    messages = sum(map(count, ["saved", "steady", "backlog"]))
    yield f"state store on the disk of a node, with {messages:,} messages", f"{local('state/*/*.sst') / messages:.0f} bytes per message"

    raftmq("backup", "create", BACKUPS, "--skip-tiered")
    verified = raftmq("backup", "verify", BACKUPS, f"--tiered-storage-url={TIER}")
    check("verify finds the tiered segments", verified.get("tiered_objects") and not verified["unchecked_objects"], verified)
    _, error = attempt("backup", "verify", BACKUPS, f"--tiered-storage-url={TIER}-other")
    check("verify reports missing segments at a wrong tier URL", "are missing from" in error, error)
    outage(server)

    quiet, loaded, speeds = [], [], []
    for number in range(ROUNDS):
        restart()
        quiet.append(steady("between reads from the store"))
        read = POOL.submit(drain, "backlog", f"remote-{number}", wanted)
        loaded.append(steady("during a backlog read from the store"))
        speeds.append(read.result())
        fetched = metric("raftmq_tier_read_bytes_total")
        check("the backlog came from the store", fetched >= wanted * BODY, f"{fetched / MIB:.0f} MiB fetched")
    yield latency("between reads from the store", quiet)
    yield latency("during a backlog read from the store", loaded)
    speed = statistics.median(speeds)
    yield (
        f"backlog of {wanted * BODY / MIB:.0f} MiB in messages of {BODY >> 10} KiB, read from the store",
        f"{speed / MIB:.1f} MiB/s, {100 * speed / link:.0f} % of the link (wanted: 50 %)",
    )


if len(sys.argv) != 2:
    sys.exit(__doc__)
RAFTMQ, MINIO = Path(sys.argv[1]).resolve(), shutil.which(os.environ.get("MINIO", "minio"))
if not MINIO:
    sys.exit("MinIO is missing: install minio-server from conda-forge, and put it on the PATH or set MINIO to its path")
BEGUN, PORTS, UP, DOWN, POOL = time.monotonic(), free_ports(), Link(), Link(), ThreadPoolExecutor()
MINIO_PORT, LINK_PORT = next(PORTS), next(PORTS)
NODES = {f"node-{number}": [next(PORTS) for _ in range(4)] for number in [1, 2, 3]}
TEMP = Path(tempfile.mkdtemp(prefix="raftmq-object-store-"))
# No other variables are inherited, because the user's settings could point to a real bucket.
ENV = {
    "PATH": os.environ["PATH"], "HOME": str(TEMP), "TMPDIR": str(TEMP), "RUST_LOG": os.environ.get("RUST_LOG", "error"),
    "AWS_ENDPOINT": f"http://127.0.0.1:{LINK_PORT}", "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET,
    "RAFTMQ_ENDPOINT": ",".join(f"127.0.0.1:{ports[0]}" for ports in NODES.values()),
    "RAFTMQ_ADMIN": ",".join(f"127.0.0.1:{ports[2]}" for ports in NODES.values()),
}
processes, failures, rows = [], [], []
signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
signal.signal(signal.SIGALRM, lambda *_: sys.exit("timed out after twelve minutes"))
signal.alarm(720)
try:
    thread(proxy, socket.create_server(("127.0.0.1", LINK_PORT)))
    for row in run():
        rows.append(row)
except Timeout as error:
    sys.exit(str(error))
finally:
    signal.alarm(0)
    kill(*processes)
    shutil.rmtree(TEMP)
    print("| what | measured |\n|---|---|", *(f"| {what} | {figure} |" for what, figure in rows), sep="\n")
if failures:
    sys.exit("failed: " + "; ".join(failures))
