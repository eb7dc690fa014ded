"""Measures sends to Apache RocketMQ and to RaftMQ, one after the other with the same client.

Writes a table into docs/performance.md, and latency against load into docs/latency.svg.

BENCH_SECONDS (default 8) is how long each figure is measured.
"""

import contextlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROGRAMS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
SECONDS = os.environ.get("BENCH_SECONDS", "8")
PORT = os.environ.get("BENCH_PORT", "9081")
IN_FLIGHT = [1, 16, 64, 256]
# What starts each, and how many times as fast as the first one it is to be at each number in flight.
SERVERS = {
    "RocketMQ, one broker, no fsync": ("debug/chaos rocketmq --runs", None),
    "RocketMQ, three brokers, fsync": ("debug/chaos rocketmq --replicas --runs", None),
    "RaftMQ, one node": (f"release/raftmq dev --nodes 1 --port {PORT} --data-dir", [1.5, 2, 3, 5]),
    "RaftMQ, three nodes": (f"release/raftmq dev --nodes 3 --port {PORT} --data-dir", [1, 1, 2, 3]),
}


def used(pid):
    """Processor time in microseconds, and context switches, of a process and of those that it started."""
    total = [0, 0]
    for task in Path(f"/proc/{pid}/task").iterdir():
        # A thread may end meanwhile.
        with contextlib.suppress(OSError):
            total[0] += int((task / "schedstat").read_text().split()[0]) / 1000
            total[1] += sum(map(int, re.findall(r"ctxt_switches:\s*(\d+)", (task / "status").read_text())))
            for child in (task / "children").read_text().split():
                total = [own + more for own, more in zip(total, used(child))]
    return total


def send(endpoint, in_flight):
    command = [PROGRAMS / "release/raftmq", "bench", "send", f"--endpoint={endpoint}", f"--concurrency={in_flight}"]
    command += [f"--seconds={SECONDS}", "--warmup-seconds=0", "--output=json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def measure(command):
    program, *options = command.split()
    with tempfile.TemporaryDirectory() as directory:
        server = subprocess.Popen([PROGRAMS / program, *options, directory], stdout=subprocess.PIPE, text=True)
        try:
            # It says where clients connect as soon as they can.
            endpoint = next(filter(None, (re.search(r"127\.0\.0\.1:\d+", line) for line in server.stdout)), None)
            if not endpoint:
                sys.exit(f"{command}: did not start")
            # Java compiles what is used much.
            for _ in range(5 if "rocketmq" in command else 1):
                # A proxy that has just started may be too slow for the first call.
                with contextlib.suppress(subprocess.CalledProcessError):
                    send(endpoint[0], 64)
            for in_flight in IN_FLIGHT:
                before = used(server.pid)
                sent = send(endpoint[0], in_flight)
                each = [(now - then) / max(sent["messages"], 1) for now, then in zip(used(server.pid), before)]
                print(f"{in_flight} in flight: {sent['messages_per_s']:,.0f}/s, {sent['errors']} errors", file=sys.stderr)
                yield {**sent, "server_us": each[0], "switches": each[1]}
        finally:
            server.terminate()
            server.wait()


def table(measured):
    first = next(iter(measured.values()))
    yield "| in flight | server | messages/s | times the first server | wanted | p50 ms | p99 ms | server CPU per message, µs | context switches |"
    yield "|---|---|---|---|---|---|---|---|---|"
    for place, in_flight in enumerate(IN_FLIGHT):
        for name, (_, wanted) in SERVERS.items():
            sent = measured[name][place]
            rate = sent["messages_per_s"]
            yield (
                f"| {in_flight} | {name} | {rate:,.0f} | {rate / max(first[place]['messages_per_s'], 1):.1f} "
                f"| {wanted[place] if wanted else ''} | {sent['p50_us'] / 1000:.1f} | {sent['p99_us'] / 1000:.1f} "
                f"| {sent['server_us']:,.0f} | {sent['switches']:.1f} |"
            )


def plot(measured):
    """A line for each server: p50 upwards, from 0.1 ms to 1 s; messages a second to the right."""
    width, height, left = 800, 400, 60
    rate_max = max(sent["messages_per_s"] for line in measured.values() for sent in line)

    def y(us):
        return height * (1 - math.log10(min(max(us, 100), 1e6) / 100) / 4)

    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height + 40}" font-family="sans-serif" font-size="12">'
    yield '<rect width="100%" height="100%" fill="white"/>'
    for us, text in [(1000, "1 ms"), (10_000, "10 ms"), (100_000, "100 ms")]:
        yield f'<path d="M{left} {y(us):.0f}H{width}" stroke="#ddd"/><text x="5" y="{y(us) + 4:.0f}">{text}</text>'
    yield f'<text x="{left}" y="{height + 30}">0</text>'
    yield f'<text x="{width - 5}" y="{height + 30}" text-anchor="end">{rate_max:,.0f} messages/s</text>'
    for place, (name, line) in enumerate(measured.items()):
        color = ["#c0392b", "#e67e22", "#2980b9", "#27ae60"][place % 4]
        at = [(left + (width - left - 10) * it["messages_per_s"] / rate_max, y(it["p50_us"])) for it in line]
        points = " ".join(f"{x:.0f},{y:.0f}" for x, y in at)
        yield f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2"/>'
        yield "".join(f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3" fill="{color}"/>' for x, y in at)
        yield f'<text x="{left + 10}" y="{20 + 16 * place}" fill="{color}">{name}</text>'
    yield "</svg>"


def main():
    measured = {}
    for name, (command, _) in SERVERS.items():
        print(f"measuring {name}", file=sys.stderr)
        measured[name] = list(measure(command))
    text = "\n".join(table(measured))
    print(text)
    (ROOT / "docs/latency.svg").write_text("\n".join(plot(measured)) + "\n")
    page = ROOT / "docs/performance.md"
    picture = "![p50 of sends against messages a second, with 1, 16, 64 and 256 requests at a time](latency.svg)"
    # In place of what the last run left between the text of the section and the next one.
    section = re.compile(r"(\n## Beside Apache RocketMQ\n\n.*?\n\n).*?(?=## )", re.DOTALL)
    page.write_text(section.sub(lambda found: f"{found[1]}{text}\n\n{picture}\n\n", page.read_text(), count=1))


if __name__ == "__main__":
    main()
