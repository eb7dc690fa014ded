#!/usr/bin/env python3
"""Records a failover under `raftmq verify`, and draws the timed output as an animated SVG.

usage: scripts/record_failover.py path/to/raftmq [docs/images/failover.svg]

The script starts a name server and three brokers on the loopback ports 24000 to 24399, and kills the leader during the run.
It writes the image only if the run passes. Use a release build on an idle machine, because the image shows the longest pause.
"""

import contextlib
import html
import os
import re
import subprocess
import sys
import tempfile
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

NODES = (1, 2, 3)
NAME_SERVER = "127.0.0.1:24000"
SECONDS_BEFORE_KILL = 5
SECONDS_BEFORE_STATUS = 2
TIMEOUT_S = 60

COLUMNS = 112
CHARACTER_WIDTH = 7.8
LINE_HEIGHT = 18
MARGIN = 16
STYLE = """\
text { font: 13px ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; fill: #d0d7de; white-space: pre }
.line { animation: hidden 0s }
.title, .time { fill: #8b949e }
.command { fill: #79c0ff; font-weight: bold }
.pass { fill: #56d364; font-weight: bold }
@keyframes hidden { from, to { opacity: 0 } }
@media (prefers-reduced-motion) { .line { animation: none } }"""


class Terminal:
    """The lines of one terminal, each with the seconds since the start of the recording."""

    def __init__(self, title, start):
        self.title = title
        self.start = start
        self.lines = []

    def show(self, text):
        seconds = time.monotonic() - self.start
        for line in text.splitlines():
            print(f"{seconds:5.1f} s  {line}")
            self.lines += [(seconds, part) for part in textwrap.wrap(line, COLUMNS, subsequent_indent="  ")]


class Cluster:
    def __init__(self, binary, directory, stack):
        self.binary = binary
        self.directory = directory
        self.stack = stack
        self.environment = {"PATH": os.environ["PATH"], "HOME": directory, "RAFTMQ_ENDPOINT": NAME_SERVER}

    def spawn(self, arguments, output=subprocess.DEVNULL):
        """Starts `raftmq`, which is killed at the end of the recording."""
        command = [self.binary, *arguments.split()]
        process = subprocess.Popen(
            command, cwd=self.directory, env=self.environment, stdout=output, stderr=subprocess.STDOUT, text=True
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def start_broker(self, node):
        members = ",".join(f"{member}=127.0.0.1:24{member}82" for member in NODES)
        return self.spawn(
            f"broker --node-id {node} --data-dir node-{node} --members {members} --name-servers {NAME_SERVER} "
            f"--client-listen 127.0.0.1:24{node}81 --peer-listen 127.0.0.1:24{node}82 "
            f"--admin-listen 127.0.0.1:24{node}83 --http-listen 127.0.0.1:24{node}84"
        )

    def await_status(self, *patterns):
        """Returns the output of `raftmq cluster status` once it matches all patterns."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            status, _ = self.spawn("cluster status", subprocess.PIPE).communicate(timeout=TIMEOUT_S)
            if all(re.search(pattern, status) for pattern in patterns):
                return status
            if time.monotonic() > deadline:
                sys.exit(f"the status did not match {patterns} within {TIMEOUT_S} s:\n{status}")
            time.sleep(0.2)


def record(cluster):
    cluster.spawn(f"namesrv --listen {NAME_SERVER}")
    brokers = {node: cluster.start_broker(node) for node in NODES}
    cluster.await_status(r"leads, 3 voters", r"catalog: owner")

    start = time.monotonic()
    load = Terminal("terminal 1: send and consume messages", start)
    fault = Terminal("terminal 2: kill the leader", start)
    arguments = "verify --duration 20s"
    load.show(f"$ raftmq {arguments}")
    verify = cluster.spawn(arguments, subprocess.PIPE)
    kill = None
    with ThreadPoolExecutor() as executor:
        for line in verify.stdout:
            load.show(line)
            if "inject faults now" in line:
                kill = executor.submit(kill_leader, cluster, brokers, fault)
    if verify.wait() != 0:
        sys.exit(f"raftmq verify exited with code {verify.returncode}")
    if kill is None:
        sys.exit('raftmq verify did not print "inject faults now"')
    kill.result()
    return load, fault


def kill_leader(cluster, brokers, terminal):
    time.sleep(SECONDS_BEFORE_KILL)
    leader = int(re.search(r"node (\d) leads", cluster.await_status(r"node \d leads"))[1])
    terminal.show(f"$ kill -9 {brokers[leader].pid}    # node {leader}, the leader")
    brokers[leader].kill()
    time.sleep(SECONDS_BEFORE_STATUS)
    terminal.show("$ raftmq cluster status")
    terminal.show(cluster.spawn("cluster status", subprocess.PIPE).communicate(timeout=TIMEOUT_S)[0])


def draw(terminals):
    """Returns the SVG. Each line is hidden until its time, so a viewer without animations shows the last frame."""
    time_width = 8 * CHARACTER_WIDTH
    width = round(2 * MARGIN + time_width + COLUMNS * CHARACTER_WIDTH)
    elements = []
    top = 0
    for terminal in terminals:
        height = (len(terminal.lines) + 1) * LINE_HEIGHT + 2 * MARGIN
        elements.append(f'<rect y="{top}" width="{width}" height="{height}" rx="6" fill="#161b22"/>')
        y = top + MARGIN + LINE_HEIGHT // 2
        elements.append(f'<text class="title" x="{MARGIN}" y="{y}">{terminal.title}</text>')
        y += LINE_HEIGHT // 3
        for seconds, line in terminal.lines:
            y += LINE_HEIGHT
            kind = "command" if line.startswith("$") else "pass" if line.startswith("PASS") else "output"
            elements.append(
                f'<text class="line" x="{MARGIN}" y="{y}" style="animation-duration: {seconds:.1f}s">'
                f'<tspan class="time">{seconds:4.1f} s  </tspan><tspan class="{kind}">{html.escape(line)}</tspan></text>'
            )
        top += height + MARGIN // 2
    height = top - MARGIN // 2
    header = f'<svg xmlns="http://www.w3.org/2000/svg" xml:space="preserve" width="{width}" viewBox="0 0 {width} {height}">'
    title = "<title>The leader is killed while raftmq verify runs</title>"
    return "\n".join([header, title, f"<style>\n{STYLE}\n</style>", *elements, "</svg>\n"])


def main():
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    binary = Path(sys.argv[1]).resolve()
    image = Path(sys.argv[2]) if len(sys.argv) == 3 else Path(__file__).parent.parent / "docs/images/failover.svg"
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        terminals = record(Cluster(binary, directory, stack))
    image.write_text(draw(terminals))


if __name__ == "__main__":
    main()
