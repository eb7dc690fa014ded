"""failover.py BINARY DIRECTORY: the test that run.sh starts in namespaces of its own.

Each machine is a network namespace on one bridge. The servers use the configuration in docs/guides/deploy.md, and
HAProxy and keepalived use the unchanged files in deploy/load-balancer.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
SHIPPED = HERE.parents[1] / "load-balancer"
GUIDE = HERE.parents[2] / "docs/guides/deploy.md"
BINARY = sys.argv[1]
OUT = Path(sys.argv[2])
SECURITY = OUT / "security"

ADDRESS = "192.0.2.10"
HOSTS = {
    "mq": ADDRESS,
    "broker-1": "192.0.2.11",
    "broker-2": "192.0.2.12",
    "broker-3": "192.0.2.13",
    "namesrv-1": "192.0.2.21",
    "namesrv-2": "192.0.2.22",
}
CLIENT_ADDRESS = "192.0.2.100"
TOPIC = "orders"
KINDS = ["synchronous", "asynchronous", "one-way", "ordered", "batch", "delayed", "transactional"]
LIMIT_SECONDS = 3
# Twice the limit, so that a send that times out after the client's 3 s is seen.
DOWNTIME_SECONDS = 6


class Fault(NamedTuple):
    target: str
    is_leader: bool
    has_address: bool


FAULTS = {
    "leader": Fault("process", is_leader=True, has_address=True),
    "follower": Fault("process", is_leader=False, has_address=False),
    "leader-frozen": Fault("freeze", is_leader=True, has_address=True),
    "leader-machine": Fault("machine", is_leader=True, has_address=False),
    "follower-machine": Fault("machine", is_leader=False, has_address=False),
    "leader-machine-with-address": Fault("machine", is_leader=True, has_address=True),
    "follower-machine-with-address": Fault("machine", is_leader=False, has_address=True),
    "haproxy": Fault("haproxy", is_leader=False, has_address=True),
}


class Send(NamedTuple):
    kind: str
    number: int
    began: float
    ended: float
    is_ok: bool


def run(*command):
    done = subprocess.run([str(it) for it in command], capture_output=True, text=True, timeout=60, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{command} exited with code {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def wait_until(description, condition, seconds=120):
    deadline = time.monotonic() + seconds
    cause = "it stayed false"
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except RuntimeError as error:
            cause = error
        time.sleep(0.3)
    sys.exit(f"error: waited {seconds} s until {description}, but {cause}; the logs are in {OUT}")


class Machine:
    def __init__(self, name):
        self.name = name
        self.role, _, self.number = name.partition("-")
        self.programs = ["raftmq", "haproxy", "keepalived"] if self.role == "broker" else ["raftmq"]
        self.processes = {}
        self.boots = 0
        self.configuration = OUT / f"{name}.toml"
        self.configuration.write_text(self.documented_settings())

    def documented_settings(self):
        """Returns the guide's file for the first machine of this role, adapted as the guide says."""
        text = re.search(rf"Replace `/etc/raftmq/{self.role}.toml`.*?```toml\n(.*?)```", GUIDE.read_text(), re.DOTALL)[
            1
        ]
        text = text.replace("node_id = 1", f"node_id = {self.number}")
        text = re.sub(rf'(advertise = "|/etc/raftmq/){self.role}-1', rf"\g<1>{self.name}", text)
        return text.replace("/etc/raftmq", str(SECURITY)).replace("/var/lib/raftmq", str(OUT / f"{self.name}-data"))

    @property
    def link(self):
        return f"{self.name}.{self.boots}"

    def boot(self):
        self.boots += 1
        host = HOSTS[self.name]
        hardware_address = f"02:00:00:00:00:{host.rpartition('.')[2]}"
        peer = ["peer", "name", "eth0", "address", hardware_address, "netns", self.name]
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", self.link, "up", "master", "switch", "type", "veth", *peer)
        run("ip", "-n", self.name, "address", "add", f"{host}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run("ip", "-n", self.name, "link", "set", device, "up")
        for program in self.programs:
            self.start(program)

    def start(self, program):
        command = {
            "raftmq": [BINARY, self.role, "--config", self.configuration],
            "haproxy": ["haproxy", "-db", "-f", SHIPPED / "haproxy.cfg"],
            "keepalived": ["keepalived", "--dont-fork", "--log-console", "--use-file", SHIPPED / "keepalived.conf"],
        }[program]
        # keepalived reads the host name, and keeps its process IDs in /run.
        prepare = 'hostname "$0" && mount -t tmpfs run /run && exec "$@"'
        enter = ["ip", "netns", "exec", self.name, "unshare", "--uts", "sh", "-c", prepare, self.name]
        with (OUT / f"{self.name}-{program}.log").open("a") as log:
            self.processes[program] = subprocess.Popen([*enter, *command], stdout=log, stderr=log, process_group=0)

    def kill(self, program):
        process = self.processes.pop(program)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def cut_power(self):
        """Disconnects the machine first, so that nobody gets a reset or a last advertisement from it."""
        run("ip", "link", "set", self.link, "nomaster")
        for pid in run("ip", "netns", "pids", self.name).split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        while self.processes:
            self.processes.popitem()[1].wait()
        run("ip", "link", "delete", self.link)
        run("ip", "netns", "delete", self.name)

    def has_address(self):
        return f" {ADDRESS}/" in run("ip", "-n", self.name, "address")

    def readiness(self):
        return run("curl", "--silent", "--fail", "--max-time", 2, f"http://{self.name}:8084/readyz")


def raftmq(*arguments):
    return run(BINARY, *arguments)


def start_cluster():
    # These mounts are private to the test.
    run("mount", "-t", "tmpfs", "run", "/run")
    hosts = OUT / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in HOSTS.items()))
    run("mount", "--bind", hosts, "/etc/hosts")
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "switch", "up", "address", "02:00:00:00:01:00", "type", "bridge", "mcast_snooping", 0)
    run("ip", "address", "add", f"{CLIENT_ADDRESS}/24", "dev", "switch")

    for name in [name for name in os.environ if name.startswith("RAFTMQ_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["XDG_CONFIG_HOME"] = str(OUT / "profiles")
    os.chdir(OUT)
    raftmq(*documented_command("raftmq init-security"))
    machines = [Machine(name) for name in HOSTS if name != "mq"]
    for machine in machines:
        machine.boot()
    raftmq(*documented_command("raftmq profile create"))
    brokers = [machine for machine in machines if machine.role == "broker"]
    wait_until("the cluster is ready", lambda: address_holder(brokers))
    wait_until("the topic is created", lambda: raftmq("topic", "create", TOPIC, "--type", "mixed"))
    raftmq("group", "create", "readers")
    return brokers


def documented_command(start):
    """Returns the arguments of the guide's command that starts with these words."""
    return re.search(rf"^{start}.*", GUIDE.read_text().replace("\\\n", ""), re.MULTILINE)[0].split()[1:]


def address_holder(brokers):
    """Returns the machine with the address, if there is only one and all nodes are ready."""
    for broker in brokers:
        broker.readiness()
    holders = [broker for broker in brokers if broker.has_address()]
    return holders[0] if len(holders) == 1 else None


class Application:
    def __init__(self):
        self.output = OUT / "application.out"
        options = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-Duser.home={OUT}"]
        program = ["-cp", (OUT / "libraries").read_text(), HERE / "Producers.java"]
        user = (SECURITY / "bootstrap-user").read_text().strip()
        with self.output.open("w") as output, (OUT / "application.log").open("w") as log:
            command = ["java", *options, *program, "namesrv-1:9876;namesrv-2:9876", user, TOPIC, *KINDS]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=log, bufsize=0)

    def lines(self, *outcomes):
        complete = self.output.read_text().split("\n")[:-1]
        return [line.split() for line in complete if line.partition(" ")[0] in outcomes]

    def sends(self):
        return [
            Send(kind, int(number), int(began) / 1000, int(ended) / 1000, outcome == "ok")
            for outcome, kind, number, began, ended in self.lines("ok", "failed")
        ]

    def is_sending(self):
        since = time.time() - 1
        return {send.kind for send in self.sends() if send.is_ok and send.began > since} == set(KINDS)

    def stored(self):
        """Returns the kind, the number, the index in the batch and the store time of each stored message."""
        return [(kind, int(number), int(index), int(at) / 1000) for _, kind, number, index, at in self.lines("stored")]

    def missing(self):
        """Returns the acknowledged messages that the consumer has not received."""
        acknowledged = {
            (send.kind, send.number, index)
            for send in self.sends()
            if send.is_ok and send.kind != "one-way"
            for index in range(2 if send.kind == "batch" else 1)
        }
        return acknowledged - {message[:3] for message in self.stored()}


def connections(holder, broker):
    """Returns the number of connections that the holder's HAProxy has to the broker's client port."""
    selection = ["state", "established", "dst", f"{HOSTS[broker.name]}:8081"]
    return run("ip", "netns", "exec", holder.name, "ss", "--tcp", "--processes", *selection).count('"haproxy"')


def choose_victim(fault, brokers):
    """Returns a machine that fits the fault, after moving the leadership as needed."""
    holder = wait_until("the cluster is ready", lambda: address_holder(brokers))
    others = [broker for broker in brokers if broker is not holder]
    victim = holder if fault.has_address else max(others, key=lambda broker: connections(holder, broker))
    leader = victim if fault.is_leader else next(broker for broker in brokers if broker is not victim)
    if not leader.readiness().startswith("leading"):
        raftmq("cluster", "transfer-leader", "--to", leader.number)
    wait_until(f"{leader.name} leads", lambda: leader.readiness().startswith("leading"))
    return victim


def inject(fault, victim):
    """Causes the fault, repairs it after the downtime, and returns the time at which it began."""
    program = "haproxy" if fault.target == "haproxy" else "raftmq"
    began = time.time()
    if fault.target == "machine":
        victim.cut_power()
    elif fault.target == "freeze":
        victim.processes[program].send_signal(signal.SIGSTOP)
    else:
        victim.kill(program)
    time.sleep(DOWNTIME_SECONDS)
    if fault.target == "machine":
        victim.boot()
    elif fault.target == "freeze":
        victim.processes[program].send_signal(signal.SIGCONT)
    else:
        victim.start(program)
    return began


def outage(sends, fault_time):
    """Returns the seconds until the sends had resumed for good, and the number of those that failed.

    The outage lasts from the fault until the success of a send that began after the last failed one. If there was a
    longer pause between two successes later, that pause counts instead.
    """
    end = fault_time + DOWNTIME_SECONDS
    during = [send for send in sends if send.ended >= fault_time - 0.1 and send.began < end]
    failed = [send.began for send in during if not send.is_ok]
    last_failure = max([fault_time, *failed])
    resumed = min((send.ended for send in during if send.is_ok and send.began > last_failure), default=end)
    successes = sorted(send.ended for send in during if send.is_ok and send.ended >= resumed)
    pauses = [later - earlier for earlier, later in pairwise([*successes, end])]
    return max([resumed - fault_time, *pauses]), len(failed)


def report(application, faults):
    """Prints the results, and returns the longest outage."""
    stored = application.stored()
    store_times = {(kind, number): at for kind, number, _, at in reversed(stored)}
    sends = {kind: [] for kind in KINDS}
    for send in application.sends():
        # Nobody acknowledges a one-way send, so it has succeeded when it is stored.
        if send.kind == "one-way":
            at = store_times.get((send.kind, send.number))
            send = send._replace(is_ok=at is not None, ended=at or send.ended)
        sends[send.kind].append(send)

    lines = ["| fault | " + " | ".join(KINDS) + " |", "|---|" + "--:|" * len(KINDS)]
    longest = 0
    for name, fault_time in faults:
        outages = [outage(sends[kind], fault_time) for kind in KINDS]
        longest = max(longest, *(seconds for seconds, _ in outages))
        lines.append(f"| {name} | " + " | ".join(f"{seconds:.1f} s ({failed})" for seconds, failed in outages) + " |")
    copies = Counter(message[:3] for message in stored)
    lines.append("\nEach cell has the time until the sends resumed, and the number of failed sends.")
    lines.append(f"Of {len(copies)} stored messages, {sum(count > 1 for count in copies.values())} were stored twice.")
    (OUT / "results.md").write_text("\n".join(lines) + "\n")
    print(*lines, sep="\n")
    return longest


def main():
    if os.getpid() != 1:
        sys.exit("error: failover.py changes the network, so it needs namespaces of its own; start it with run.sh")
    names = os.environ.get("FAULTS", "").split() or list(FAULTS)
    if unknown := set(names) - FAULTS.keys():
        sys.exit(f"error: FAULTS has the unknown faults {sorted(unknown)}; choose from {list(FAULTS)}")

    brokers = start_cluster()
    faults = []
    application = Application()
    for name in names * int(os.environ.get("ROUNDS", "1")):
        wait_until("all kinds of sends succeed", application.is_sending)
        victim = choose_victim(FAULTS[name], brokers)
        time.sleep(2)
        holder = wait_until("the cluster is ready", lambda: address_holder(brokers))
        print(f"{name}: {victim.name} serves {connections(holder, victim)} connections of {holder.name}", flush=True)
        faults.append((name, inject(FAULTS[name], victim)))

    wait_until("the cluster is ready", lambda: address_holder(brokers))
    wait_until("all kinds of sends succeed", application.is_sending)
    application.process.stdin.write(b"stop\n")
    wait_until("all acknowledged messages are received", lambda: not application.missing(), 180)
    longest = report(application, faults)
    if longest > LIMIT_SECONDS:
        sys.exit(f"error: sends resumed after {longest:.1f} s, but the limit is {LIMIT_SECONDS} s; see {OUT}")


main()
