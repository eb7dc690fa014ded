"""Converts the JSON results of benchmarks/throughput.sh to tables, and writes them into docs/internals/performance.md."""

import json
import os
import platform
import statistics
import sys
from pathlib import Path

from page import replace_sections

work = Path(sys.argv[1])
text = []


def lines(name):
    return [json.loads(line) for line in (work / f"{name}.json").read_text().splitlines()]


def median(name, key):
    return statistics.median(line[key] for line in lines(name))


def cpu():
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.split(":", 1)[1].strip()
    return platform.machine()


echo = median("echo", "messages_per_s")
disk = lines("disk")
fdatasync_p50 = statistics.median(line["p50_us"] for line in disk)
fdatasync_p99 = statistics.median(line["p99_us"] for line in disk)
idle = lines("idle")[0]

text.append(
    f"Machine: {os.cpu_count()} x {cpu()}, Linux {platform.release()}. Rounds: {len(lines('echo'))}. "
    f"Load average at the end: {os.getloadavg()[0]:.1f}."
)
text.append("")
text.append("| benchmark | messages/s | relative to the echo server | p50 ms | p99 ms |")
text.append("|---|---|---|---|---|")


def row(title, name):
    rate = median(name, "messages_per_s")
    text.append(
        f"| {title} | {rate:,.0f} | {100 * rate / echo:.0f} % "
        f"| {median(name, 'p50_us') / 1e3:.1f} | {median(name, 'p99_us') / 1e3:.1f} |"
    )


row("echo server, 256 in flight", "echo")
row("replicated log alone, one node, 3 entries of 85 messages in flight", "store")
row("one node, 256 in flight", "send-1")
row("three nodes, 256 in flight", "send-3")
row("one node, 256 in flight, remoting protocol", "send-1-classic")
row("three nodes, 256 in flight, remoting protocol", "send-3-classic")
row("one node, 32 x 32 messages per request", "send-1-batch")
row("three nodes, 32 x 32 messages per request", "send-3-batch")
row("one node, one at a time", "send-1-1")
row("three nodes, one at a time", "send-3-1")
row("one node, receive and acknowledge", "receive-1")
row("three nodes, receive and acknowledge", "receive-3")
row("three nodes, receive and acknowledge, FIFO group with 1,000 message groups", "fifo-32")
row("three nodes, FIFO group, one receive at a time", "fifo-1")
row("one node, 1000 messages/s, end to end", "steady-1")
row("three nodes, 1000 messages/s, end to end", "steady-3")
text.append("")
text.append("| criterion | target | measured |")
text.append("|---|---|---|")
one = 100 * median("send-1", "messages_per_s") / echo
three = 100 * median("send-3", "messages_per_s") / echo
single = median("send-1-1", "p99_us")
text.append(f"| one node, relative to the echo server | at least 60 % | {one:.0f} % |")
text.append(f"| three nodes on the same cores, relative to the echo server | at least 40 % | {three:.0f} % |")
for title, name in [("one node", "send-1"), ("three nodes", "send-3")]:
    classic = 100 * median(f"{name}-classic", "messages_per_s") / median(name, "messages_per_s")
    text.append(f"| {title}, remoting protocol, relative to the gRPC rate | at least 150 % | {classic:.0f} % |")
written = 100 * 3 * median("send-3-batch", "messages_per_s") * 1024 / 1e6 / median("disk", "sequential_mb_per_s")
text.append(f"| 32 x 32 messages per request, bytes written by three nodes, relative to disk bandwidth | at least 60 % | {written:.0f} % |")
caught_up = 100 * median("receive-3", "messages_per_s") / median("send-3-batch", "messages_per_s")
text.append(f"| three nodes, receive and acknowledge, relative to the send rate with batches of 32 | at least 100 % | {caught_up:.0f} % |")
per_byte = [it["bytes"] / 3 / 1024 / sent["messages"] for it, sent in zip(lines("written-3"), lines("send-3"))]
text.append(f"| bytes written to disk per body byte, on each of three nodes, 256 in flight | at most 1.25 | {statistics.median(per_byte):.2f} |")
text.append(
    f"| one send at a time, one node, p99 | at most fdatasync p99 + 5 ms = "
    f"{fdatasync_p99 / 1e3 + 5:.1f} ms | {single / 1e3:.1f} ms |"
)
text.append(f"| three idle nodes in one process, after the load | under 150 MiB | {idle['rss_mib']:.0f} MiB |")
text.append("")
text.append(f"Disk: fdatasync of a 4 KiB append p50 {fdatasync_p50 / 1e3:.2f} ms, p99 {fdatasync_p99 / 1e3:.2f} ms.")
print("\n".join(text))
replace_sections({"throughput": "\n".join(text)})
