"""Starts, polls and kills brokers on 127.0.0.1, for the benchmarks and for the console's browser test."""

import contextlib
import functools
import http.client
import subprocess
import sys
import time


class Timeout(Exception):
    """A condition did not become true in time."""


def eventually(description, condition, timeout_s=30, interval_s=0.1, retry_on=OSError):
    """Polls `condition` until it returns a truthy value, and returns that value. Ignores the exceptions in `retry_on`."""
    deadline, error = time.monotonic() + timeout_s, None
    while time.monotonic() < deadline:
        try:
            if value := condition():
                return value
        except retry_on as raised:
            error = raised
        time.sleep(interval_s)
    raise Timeout(f"timed out after {timeout_s} s waiting for {description}") from error


def request(port, path, method="GET", body=None, headers=None, timeout_s=20):
    """Sends an HTTP request and returns the response body. Raises OSError unless the status is 200."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{method} {path}: {response.status} {response.read()}")
        return response.read()


def wait_until_ready(port, path="/readyz"):
    """Waits until the HTTP server at `port` responds to `path` with status 200."""
    eventually(f"{path} at port {port}", lambda: request(port, path, timeout_s=1) is not None)


def broker_arguments(node_id, data_dir, ports, peer_ports):
    """Returns a broker's arguments.

    `ports` are its client, peer, admin and HTTP ports. `peer_ports` maps the id of each initial member to its peer port.
    """
    members = ",".join(f"{member}=127.0.0.1:{port}" for member, port in peer_ports.items())
    listeners = (f"--{name}-listen=127.0.0.1:{port}" for name, port in zip(["client", "peer", "admin", "http"], ports))
    return ["broker", f"--node-id={node_id}", f"--members={members}", f"--data-dir={data_dir}", *listeners]


def has_setting(binary, name):
    """Returns whether the brokers of a binary know a setting, which those of an older release may not."""
    return f"--{name.replace('_', '-')}" in subprocess.check_output([binary, "broker", "--help"], text=True)


@functools.cache
def stderr_without_audit():
    """Returns a pipe to standard error that drops the audit log, which brokers write at every log level."""
    return subprocess.Popen(["grep", "--line-buffered", "-v", " audit: "], stdin=subprocess.PIPE, stdout=sys.stderr).stdin


def kill(*processes):
    """Sends SIGKILL to each process and waits for it to exit."""
    for process in processes:
        process.kill()
        process.wait()
