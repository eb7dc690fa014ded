"""Starts, pauses and inspects the servers that compare.py measures. Every node is a separate process on 127.0.0.1."""

import contextlib
import functools
import itertools
import json
import math
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import tempfile
import time
from pathlib import Path

from launcher import broker_arguments, eventually, kill, wait_until_ready
from wire import Remoting

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
FIRST_PORT = int(os.environ.get("BENCH_PORT", "9081"))
PORTS_PER_SERVER = 40
# The delay proxy listens this far above the port that it forwards to.
PROXY_PORT_OFFSET = 4
JAVA_START_TIMEOUT_S = 180
# RocketMQ's request codes.
UPDATE_AND_CREATE_TOPIC = 17
GET_MAX_OFFSET = 30
GET_BROKER_CLUSTER_INFO = 106


class Failure(Exception):
    """A measurement could not be completed."""


def output(*command, timeout_s=120):
    """Runs a command and returns its standard output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s)
    if done.returncode:
        raise Failure(f"{' '.join(map(str, command))} exited with {done.returncode}: {done.stderr[-2000:]}")
    return done.stdout


def cpu_us(pid):
    """Returns the CPU time of a process, including its threads that have exited."""
    # Linux derives the ID of a process's CPU clock from its PID; see clock_getcpuclockid(3).
    return time.clock_gettime_ns((~pid << 3) | 2) / 1000


def threads(pid):
    """Yields the ID and the name of each thread, the time that it has run, and the time that it has waited for a core, in µs."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        # The thread may exit while it is being read.
        with contextlib.suppress(OSError):
            run_ns, wait_ns, _ = map(int, (task / "schedstat").read_text().split())
            yield task.name, (task / "comm").read_text(), run_ns / 1000, wait_ns / 1000


def compiler_us(pid):
    """Returns the time that the JIT compiler threads of a JVM have run or waited for a core, or 0 for another program."""
    return sum(run_us + wait_us for _, name, run_us, wait_us in threads(pid) if "CompilerThre" in name)


def call(port, code, **fields):
    """Sends a remoting request, and returns the undecoded response."""
    connection = Remoting(port)
    with connection.socket, connection.reader:
        return connection.call(code, {name: str(value) for name, value in fields.items()}).decode(errors="replace")


def counter(pid, file, name):
    """Returns the value of a `name: value` line in /proc/PID/FILE."""
    return int(re.search(rf"^{name}:\s*(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[1])


def fetch(profile):
    """Downloads one class path of java/pom.xml, and returns its directory."""
    output(ROOT / "benchmarks/java/fetch.sh", profile, TARGET / "bench" / profile, timeout_s=900)
    return TARGET / "bench" / profile / "lib"


def jar_version(directory, artifact):
    return next(directory.glob(f"{artifact}-[0-9]*.jar")).stem.removeprefix(f"{artifact}-")


@functools.cache
def compile_c(source, *options):
    """Compiles a C file of the repository, and returns the path of the result."""
    path = TARGET / "bench" / Path(source).stem
    output("cc", "-std=c23", "-O2", ROOT / source, "-o", path, *options)
    return path


class DelayProxy:
    """Controls delay_proxy.c, which forwards to `ports`."""

    def __init__(self, ports):
        self.round_trip_ms = 0
        pairs = [f"{port + PROXY_PORT_OFFSET}:{port}" for port in ports]
        self.process = subprocess.Popen([compile_c("benchmarks/delay_proxy.c"), *pairs], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.exchange()

    def exchange(self):
        """Sends the round trip to the proxy, and returns the number of bytes that it has forwarded."""
        print(1000 * self.round_trip_ms, file=self.process.stdin, flush=True)
        if not (line := self.process.stdout.readline()):
            raise Failure(f"the delay proxy exited with {self.process.wait()}")
        return int(line)

    def set_round_trip(self, milliseconds):
        if milliseconds != self.round_trip_ms:
            self.round_trip_ms = milliseconds
            self.exchange()
            # RaftMQ's leader estimates the round trip from the heartbeats of the last 1.2 s.
            time.sleep(1.3)


class SlowDisk:
    """Delays the flushes of the processes that have `variables` in their environment, with chaos-tests/shim/shim.c."""

    # These are the fields of the shim's `struct control` up to `sync_delay_ms`. Its empty path selects all files.
    CONTROL = struct.Struct("=8s48xQ")
    CONTROL_BYTES = 8192

    def __init__(self, directory):
        self.path = Path(directory) / "shim-control"
        self.path.write_bytes(bytes(self.CONTROL_BYTES))
        self.set_delay(0)
        library = compile_c("chaos-tests/shim/shim.c", "-shared", "-fPIC", "-ldl")
        self.variables = {"LD_PRELOAD": str(library), "RAFTMQ_SHIM_CONTROL": str(self.path)}

    def set_delay(self, milliseconds):
        with open(self.path, "r+b") as control:
            control.write(self.CONTROL.pack(b"RMQSHIM4", milliseconds))


class Server:
    """The processes of one system. As a context manager, it starts them, and then kills them and deletes their data."""

    name = None
    # The protocols of the clients that are measured.
    protocols = ()
    # Java servers need a warm-up, so they are paused between rounds instead of being restarted.
    is_java = False
    used_ports = set()
    # Whether the nodes connect through the delay proxy, and whether their flushes can be delayed.
    has_proxy = False
    has_slow_disk = False
    proxy = None
    slow_disk = None

    def __enter__(self):
        self.port = next(it for it in itertools.count(FIRST_PORT, PORTS_PER_SERVER) if it not in Server.used_ports)
        Server.used_ports.add(self.port)
        self.address = f"127.0.0.1:{self.port}"
        self.directory = Path(tempfile.mkdtemp(prefix="raftmq-bench-"))
        self.processes = {}
        try:
            self.start()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, error_type, *_):
        kill(*self.processes.values())
        if self.proxy:
            kill(self.proxy.process)
        if error_type and issubclass(error_type, Exception):
            for log in sorted(self.directory.glob("*.out")):
                print(f"--- the last output of {self.name} {log.stem}\n{log.read_text(errors='replace')[-1500:]}")
        shutil.rmtree(self.directory)
        Server.used_ports.remove(self.port)
        # Pending disk writes must not slow down the next server.
        os.sync()

    def spawn(self, name, command, **variables):
        with open(self.directory / f"{name}.out", "w") as log:
            self.processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory, env=os.environ | variables,
            )

    def link(self, peer_ports):
        """Returns the ports at which the nodes reach `peer_ports`, and starts the delay proxy if the server has one."""
        if not self.has_proxy:
            return peer_ports
        self.proxy = DelayProxy(peer_ports)
        return [port + PROXY_PORT_OFFSET for port in peer_ports]

    def set_delays(self, round_trip_ms, flush_delay_ms):
        if self.slow_disk:
            self.slow_disk.set_delay(flush_delay_ms)
        if self.proxy:
            self.proxy.set_round_trip(round_trip_ms)

    def peer_bytes(self):
        """Returns the bytes that the nodes have sent to each other, or 0 without the proxy."""
        return self.proxy.exchange() if self.proxy else 0

    def endpoint(self, protocol):
        return self.address

    def configure(self, name, settings):
        """Writes a properties file and returns its path."""
        path = self.directory / f"{name}.conf"
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return path

    def wait_for_port(self, port, timeout_s=30):
        def is_listening():
            if exited := [name for name, process in self.processes.items() if process.poll() is not None]:
                raise Failure(f"{self.name} process {exited[0]} exited during startup")
            return socket.create_connection(("127.0.0.1", port)).close() is None

        eventually(f"port {port}", is_listening, timeout_s, interval_s=0.05)

    def nodes(self):
        return {name: process for name, process in self.processes.items() if name != "name server"}

    def pause(self):
        """Stops the nodes, so that they use no CPU time while another server is measured."""
        for process in self.nodes().values():
            process.send_signal(signal.SIGSTOP)
        os.sync()

    @contextlib.contextmanager
    def resumed(self):
        for process in self.nodes().values():
            process.send_signal(signal.SIGCONT)
        try:
            yield self
        finally:
            self.pause()


class RaftMq(Server):
    """A name server and one broker group."""

    name = "RaftMQ"
    protocols = ("remoting", "gRPC")

    def __init__(self, binary, node_count, settings=()):
        self.binary = binary
        self.node_count = node_count
        self.settings = settings

    def start(self):
        self.version = output(self.binary, "--version").split()[-1]
        listeners = [f"--listen={self.address}", f"--http-listen=127.0.0.1:{self.port + 3}"]
        self.spawn("name server", [self.binary, "namesrv", *listeners])
        self.wait_for_port(self.port)
        ports = {node: range(self.port + 10 * node, self.port + 10 * node + 4) for node in range(1, self.node_count + 1)}
        self.client_ports = {str(node): own[0] for node, own in ports.items()}
        members = dict(zip(ports, self.link([own[1] for own in ports.values()])))
        self.slow_disk = SlowDisk(self.directory) if self.has_slow_disk else None
        variables = self.slow_disk.variables if self.slow_disk else {}
        for node, own in ports.items():
            arguments = broker_arguments(node, self.directory / str(node), own, members)
            self.spawn(str(node), [self.binary, *arguments, f"--name-servers={self.address}", *self.settings], **variables)
        for own in ports.values():
            self.wait_for_port(own[3])
            wait_until_ready(own[3])
        self.admin_address = ",".join(f"127.0.0.1:{own[2]}" for own in ports.values())

    def admin(self, *arguments):
        return output(self.binary, *arguments, f"--admin={self.admin_address}", "--output=json")

    def create_topic(self, topic, queue_count):
        self.admin("topic", "create", topic, f"--queues={queue_count}")
        self.admin("group", "create", topic)

    def stored(self, topic, queue_count):
        queues = json.loads(self.admin("topic", "describe", topic))["queues"]
        return sum(queue["message_count"] for queue in queues)

    def leader(self):
        return str(json.loads(self.admin("cluster", "status"))["leader_id"])

    def busiest_follower(self):
        """Returns the name of the follower that has the most client connections."""
        sockets = Path("/proc/net/tcp").read_text()
        followers = self.nodes().keys() - {self.leader()}
        return max(followers, key=lambda name: sockets.count(f":{self.client_ports[name]:04X} "))


class Echo(Server):
    """RaftMQ's gRPC stack without storage."""

    name = "echo server"
    protocols = ("gRPC",)

    def start(self):
        self.spawn("echo", [TARGET / "release/chaos", "echo-server", f"--listen={self.address}"])
        self.wait_for_port(self.port)

    def create_topic(self, topic, queue_count):
        """Does nothing, because the server accepts any topic."""

    def stored(self, topic, queue_count):
        return math.inf


class RocketMq(Server):
    """A name server and one broker, or three in DLedger mode.

    If gRPC is needed, the single broker runs inside RocketMQ's proxy, which saves a network hop.
    """

    name = "RocketMQ"
    is_java = True
    # The time in which DLedger nodes settle on a leader after a pause.
    ELECTION_S = 8

    def __init__(self, node_count, flush, has_grpc):
        self.node_count = node_count
        self.protocols = ("remoting", "gRPC") if node_count == 1 else ("remoting",)
        self.flush = flush
        self.has_grpc = has_grpc

    def endpoint(self, protocol):
        return f"127.0.0.1:{self.port + 20}" if protocol == "gRPC" else self.address

    def start(self):
        home = TARGET / "rocketmq-servers"
        output("env", f"SERVERS_OUT={home}", ROOT / "chaos-tests/rocketmq/build.sh", timeout_s=900)
        self.version = jar_version(home / "lib", "rocketmq-broker")
        java = [
            "java", "-XX:+UseG1GC", "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
            "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED", "--add-opens=java.base/java.lang=ALL-UNNAMED",
            f"-Duser.home={self.directory}", "-cp", home / "lib/*",
        ]
        # A pause of the broker must not be mistaken for a failure.
        settings = self.configure("namesrv", {"bindAddress": "127.0.0.1", "listenPort": self.port, "scanNotActiveBrokerInterval": 86_400_000})
        name_server = ["-Xmx256m", "org.apache.rocketmq.namesrv.NamesrvStartup", "-c", settings]
        self.spawn("name server", java + name_server, ROCKETMQ_HOME=str(self.directory))
        self.wait_for_port(self.port, JAVA_START_TIMEOUT_S)
        self.broker_ports = [self.port + 10 * node for node in range(1, self.node_count + 1)]
        peer_ports = [port + 1 for port in self.broker_ports] if self.node_count > 1 else []
        for node, port in enumerate(self.broker_ports):
            # Apache's start script requests 8 GiB. This heap equals the memory limit of a RaftMQ node.
            command = [*java, "-Xms1g", "-Xmx1g", *self.broker_arguments(node, port, peer_ports)]
            self.spawn(f"broker-{node}", command, ROCKETMQ_HOME=str(self.directory))
        for port in [self.port + 20] if self.has_grpc else self.broker_ports:
            self.wait_for_port(port, JAVA_START_TIMEOUT_S)
        self.master()

    def broker_arguments(self, node, port, peer_ports):
        store = self.directory / f"store-{node}"
        settings = {
            "namesrvAddr": self.address, "bindAddress": "127.0.0.1", "brokerIP1": "127.0.0.1", "brokerName": "bench",
            "listenPort": port, "haListenPort": port + 2, "flushDiskType": self.flush,
            "storePathRootDir": store, "storePathCommitLog": store / "commitlog",
            # By default, the broker rejects a send that has waited for 200 ms.
            "brokerFastFailureEnable": "false",
        }
        if peer_ports:
            peers = ";".join(f"n{peer}-127.0.0.1:{peer_port}" for peer, peer_port in enumerate(peer_ports))
            settings |= {"enableDLegerCommitLog": "true", "dLegerGroup": "bench", "dLegerPeers": peers, "dLegerSelfId": f"n{node}"}
        path = self.configure(f"broker-{node}", settings)
        if not self.has_grpc:
            return ["org.apache.rocketmq.broker.BrokerStartup", "-c", path]
        proxy_settings = self.directory / "proxy.json"
        proxy_settings.write_text(json.dumps({
            "proxyMode": "local", "rocketMQClusterName": "DefaultCluster", "namesrvAddr": self.address,
            "grpcServerPort": self.port + 20, "remotingListenPort": self.port + 21, "useEndpointPortFromRequest": True,
        }))
        return ["org.apache.rocketmq.proxy.ProxyStartup", "-pc", proxy_settings, "-bc", path]

    @contextlib.contextmanager
    def resumed(self):
        with super().resumed():
            if self.node_count > 1:
                time.sleep(self.ELECTION_S)
            yield self

    def master(self):
        """Waits until the name server lists a master, and returns its port."""
        def find():
            return re.search(r'[{,]"?0"?:"127.0.0.1:(\d+)"', call(self.port, GET_BROKER_CLUSTER_INFO))

        return int(eventually("a master", find, JAVA_START_TIMEOUT_S)[1])

    def create_topic(self, topic, queue_count):
        queues = {"readQueueNums": queue_count, "writeQueueNums": queue_count}
        call(self.master(), UPDATE_AND_CREATE_TOPIC, topic=topic, defaultTopic="TBW102", perm=6, topicFilterType="SINGLE_TAG", order="false", **queues)

    def stored(self, topic, queue_count):
        responses = [call(self.master(), GET_MAX_OFFSET, topic=topic, queueId=queue) for queue in range(queue_count)]
        return sum(int(re.search(r'"offset":"(\d+)"', response)[1]) for response in responses)
