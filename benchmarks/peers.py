"""Benchmarks sends to Apache RocketMQ and to RaftMQ, sequentially and with the same clients.

Writes two tables to docs/performance.md, and a plot of latency against throughput to docs/latency.svg.

Each row of the first table is the median of three rounds of BENCH_SECONDS (default: 5). Each Java client is measured
once, for three times as long. With OLD=path/to/raftmq, a three-node group of that binary is also measured.
"""

import contextlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROGRAMS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
SECONDS = os.environ.get("BENCH_SECONDS", "5")
PORT = os.environ.get("BENCH_PORT", "9081")
IN_FLIGHT = [1, 16, 64, 256]
ROUNDS = 3
# On two cores, the JVM takes minutes to JIT-compile its hot paths.
WARM_UP_S = 180
# Each server's start command, and its target speedup over the first server at each IN_FLIGHT level.
SERVERS = {
    "RocketMQ, one broker, no fsync": ("debug/chaos rocketmq --runs", None),
    "RocketMQ, three brokers, fsync": ("debug/chaos rocketmq --replicas --runs", None),
    "RaftMQ, one node": (f"release/raftmq dev --nodes 1 --port {PORT} --data-dir", [1.5, 2, 3, 5]),
    "RaftMQ, three nodes": (f"release/raftmq dev --nodes 3 --port {PORT} --data-dir", [1, 1, 2, 3]),
}
if OLD := os.environ.get("OLD"):
    SERVERS["RaftMQ, three nodes, before"] = (f"{Path(OLD).resolve()} dev --nodes 3 --port {PORT} --data-dir", None)
# The servers that are also measured with the official Java clients. The second should be at least as fast as the first.
WITH_JAVA = ["RocketMQ, one broker, no fsync", "RaftMQ, three nodes"]
JAVA_WARM_UP_S = 45


def used(pid):
    """Returns the CPU microseconds, context switches and bytes written to disk of a process and its children."""
    total = [0, 0, int(re.search(r"write_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text())[1])]
    for task in Path(f"/proc/{pid}/task").iterdir():
        # The thread may exit while it is being read.
        with contextlib.suppress(OSError):
            total[0] += int((task / "schedstat").read_text().split()[0]) / 1000
            total[1] += sum(map(int, re.findall(r"ctxt_switches:\s*(\d+)", (task / "status").read_text())))
            for child in (task / "children").read_text().split():
                total = [own + more for own, more in zip(total, used(child))]
    return total


def segments():
    """Returns the number of TCP data segments that the machine has sent. On loopback, each socket write is one."""
    names, values = (line.split() for line in Path("/proc/net/netstat").read_text().splitlines()[:2])
    return int(values[names.index("TCPOrigDataSent")])


def send_with_java(protocol, address, home):
    libraries = [PROGRAMS / "clients/java/lib/*", PROGRAMS / "clients/classic-java/5.3.3/lib/*"]
    command = ["java", f"-Duser.home={home}", "-cp", ":".join(map(str, libraries)), ROOT / "benchmarks/BenchSend.java"]
    command += [protocol, address, str(JAVA_WARM_UP_S), str(ROUNDS * int(SECONDS))]
    rate = float(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=600).stdout.splitlines()[-1])
    print(f"Java client, {protocol}: {rate:,.0f}/s", file=sys.stderr)
    return rate


def send(endpoint, in_flight):
    command = [PROGRAMS / "release/raftmq", "bench", "send", f"--endpoint={endpoint}", f"--concurrency={in_flight}"]
    command += [f"--seconds={SECONDS}", "--warmup-seconds=0", "--output=json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def warm_up(endpoint):
    started = time.monotonic()
    while time.monotonic() < started + WARM_UP_S:
        # The first request to a newly started proxy may time out.
        with contextlib.suppress(subprocess.CalledProcessError):
            rate = send(endpoint, 16)["messages_per_s"]
            print(f"warming up for {time.monotonic() - started:.0f} s: {rate:,.0f}/s", file=sys.stderr)


def one_round(pid, endpoint, in_flight):
    before = [*used(pid), segments()]
    sent = send(endpoint, in_flight)
    each = [(now - then) / max(sent["messages"], 1) for now, then in zip([*used(pid), segments()], before)]
    print(f"{in_flight} in flight: {sent['messages_per_s']:,.0f}/s, {sent['errors']} errors", file=sys.stderr)
    return sent | dict(zip(["server_us", "switches", "disk_bytes", "segments"], each))


def measure(name):
    """Returns the median round for each IN_FLIGHT level, and the Java client's rate for each protocol."""
    print(f"measuring {name}", file=sys.stderr)
    command, _ = SERVERS[name]
    program, *options = command.split()
    with tempfile.TemporaryDirectory() as directory:
        server = subprocess.Popen([PROGRAMS / program, *options, directory], stdout=subprocess.PIPE, text=True)
        try:
            # The server prints its client address when it is ready.
            endpoint = next(filter(None, (re.search(r"127\.0\.0\.1:\d+", line) for line in server.stdout)), None)
            if not endpoint:
                sys.exit(f"{command}: failed to start")
            addresses = {"gRPC": endpoint[0], "remoting": endpoint[0]}
            if "rocketmq" in command:
                addresses["remoting"] = json.loads(Path(directory, "proxy.conf").read_text())["namesrvAddr"]
                warm_up(endpoint[0])
            else:
                # The first send creates the topic.
                send(endpoint[0], 16)
            medians = []
            for in_flight in IN_FLIGHT:
                rounds = [one_round(server.pid, endpoint[0], in_flight) for _ in range(ROUNDS)]
                medians.append(sorted(rounds, key=lambda sent: sent["messages_per_s"])[ROUNDS // 2])
            protocols = addresses if name in WITH_JAVA else []
            return medians, {it: send_with_java(it, addresses[it], directory) for it in protocols}
        finally:
            server.terminate()
            server.wait()


def table(measured):
    first = next(iter(measured.values()))
    yield (
        "| in flight | server | messages/s | ratio to the first server | target | p50 ms | p99 ms "
        "| server CPU per message, µs | context switches | network writes | bytes to disk, all nodes |"
    )
    yield "|--:|---|" + "--:|" * 9
    for place, in_flight in enumerate(IN_FLIGHT):
        for name, (_, wanted) in SERVERS.items():
            sent = measured[name][place]
            rate = sent["messages_per_s"]
            yield (
                f"| {in_flight} | {name} | {rate:,.0f} | {rate / max(first[place]['messages_per_s'], 1):.1f} "
                f"| {wanted[place] if wanted else ''} | {sent['p50_us'] / 1000:.1f} | {sent['p99_us'] / 1000:.1f} "
                f"| {sent['server_us']:,.0f} | {sent['switches']:.1f} | {sent['segments']:.1f} | {sent['disk_bytes']:,.0f} |"
            )


def java_table(java):
    theirs, ours = (java[name] for name in WITH_JAVA)
    yield f"| official Java client, 64 threads, messages/s | {' | '.join(WITH_JAVA)} | ratio | target |"
    yield "|---|" + "--:|" * 4
    for protocol, rate in ours.items():
        yield f"| {protocol} | {theirs[protocol]:,.0f} | {rate:,.0f} | {rate / max(theirs[protocol], 1):.1f} | 1 |"


def plot(measured):
    """Yields an SVG with one line per server: p50 latency (0.1 ms to 1 s, logarithmic) against messages per second."""
    width, height, left = 800, 400, 60
    rate_max = max(sent["messages_per_s"] for line in measured.values() for sent in line)

    def x(rate):
        return left + (width - left - 30) * rate / rate_max

    def y(us):
        return height * (1 - math.log10(min(max(us, 100), 1e6) / 100) / 4)

    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height + 45}" font-family="sans-serif" font-size="12">'
    yield '<rect width="100%" height="100%" fill="white"/><text x="5" y="20">p50</text>'
    for us, text in [(100, "0.1 ms"), (1000, "1 ms"), (10_000, "10 ms"), (100_000, "100 ms")]:
        yield f'<path d="M{left} {y(us):.0f}H{width}" stroke="#ddd"/><text x="5" y="{y(us) + 4:.0f}">{text}</text>'
    for rate in range(0, int(rate_max), 1000 * math.ceil(rate_max / 8000)):
        yield f'<text x="{x(rate):.0f}" y="{height + 18}" text-anchor="middle">{rate:,}</text>'
    yield f'<text x="{width / 2:.0f}" y="{height + 38}" text-anchor="middle">messages a second; the points are 1, 16, 64 and 256 requests in flight</text>'
    for place, (name, line) in enumerate(measured.items()):
        color = ["#c0392b", "#e67e22", "#2980b9", "#27ae60", "#7f8c8d"][place]
        at = [(round(x(it["messages_per_s"])), round(y(it["p50_us"]))) for it in line]
        points = " ".join(f"{across},{up}" for across, up in at)
        yield f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2"/>'
        yield "".join(f'<circle cx="{across}" cy="{up}" r="3" fill="{color}"/>' for across, up in at)
        yield f'<text x="{width - 5}" y="{height - 75 + 16 * place}" text-anchor="end" fill="{color}">{name}</text>'
    yield "</svg>"


def main():
    measured, java = {}, {}
    for name in SERVERS:
        measured[name], java[name] = measure(name)
    text = "\n".join([*table(measured), "", *java_table(java)])
    print(text)
    (ROOT / "docs/latency.svg").write_text("\n".join(plot(measured)) + "\n")
    page = ROOT / "docs/performance.md"
    picture = "![p50 send latency against throughput, with 1, 16, 64 and 256 requests in flight](latency.svg)"
    # Replaces the previous results, which lie between the section's first paragraph and the next heading.
    section = re.compile(r"(\n## Comparison with Apache RocketMQ\n\n.*?\n\n).*?(?=## )", re.DOTALL)
    page.write_text(section.sub(lambda found: f"{found[1]}{text}\n\n{picture}\n\n", page.read_text(), count=1))


if __name__ == "__main__":
    main()
