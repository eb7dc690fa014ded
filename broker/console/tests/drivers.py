"""Runs the drivers of the official Java clients; see chaos-tests/clients/README.md."""

import itertools
import json
import os
import subprocess
import threading
from pathlib import Path

from harness import SECRET, USER, until

SCRIPT = Path(__file__).resolve().parents[3] / "chaos-tests/clients/driver.sh"


class Driver:
    """A driver process, which its cluster stops. The drivers must have been built into `$CLIENT_DRIVERS`."""

    def __init__(self, cluster, client, *arguments):
        variables = {"DRIVER_OUT": f"{os.environ['CLIENT_DRIVERS']}/{client}", "AMQP_ADDRESSES": cluster.here.client}
        with open(cluster.directory / f"{client}.log", "a") as log:
            self.process = subprocess.Popen(
                [SCRIPT, "run", client, *arguments],
                env=os.environ | variables,
                cwd=cluster.directory,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        cluster.processes.append(self.process)
        self.sequence = itertools.count(1)
        self.responses = {}
        self.events = []
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            fields = json.loads(line) if line.startswith("{") else {}
            if "seq" in fields:
                self.responses[fields["seq"]] = fields
            elif fields:
                self.events.append(fields)

    def do(self, command, **fields):
        """Executes a command as the admin. It must succeed. Returns its response."""
        seq = next(self.sequence)
        line = json.dumps({"seq": seq, "do": command, "access_key": USER, "secret_key": SECRET, **fields})
        print(line, file=self.process.stdin, flush=True)
        response = until(f"the response to {command}", lambda: self.responses.get(seq))
        assert "error" not in response, response
        return response

    def bodies(self, consumer):
        """Returns the bodies that a push consumer has received, sorted."""
        return sorted(it["body"] for it in self.events if it["id"] == consumer)
