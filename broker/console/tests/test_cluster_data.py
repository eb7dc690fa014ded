"""Browser tests of the pages for clients, name servers and node settings."""

import base64
import hmac
import json
import socket
import struct
from contextlib import ExitStack

from harness import SECRET, TIMEOUT_S, USER

CLIENT_ROWS = "[aria-label=Clients] tbody tr"

PAGES = {
    "clients": ("#/clients", "billing", "shipping", "Clients per node"),
    "name-servers": ("#/name-servers", "broker-a", "Registered"),
    "settings": ("#/settings", "retention", "log_level"),
}


def connect_producer(node, client_id):
    """Returns an open remoting connection that has sent the heartbeat of a Java 4.9.8 producer."""
    body = json.dumps({"clientID": client_id, "producerDataSet": [{"groupName": "warehouse"}]}).encode()
    signature = base64.b64encode(hmac.digest(SECRET.encode(), USER.encode() + body, "sha1")).decode()
    header = json.dumps({"code": 34, "language": "JAVA", "version": 409, "opaque": 1, "flag": 0, "extFields": {"AccessKey": USER, "Signature": signature}}).encode()
    connection = socket.create_connection(node.client.split(":"), TIMEOUT_S)
    connection.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
    response = connection.recv(4096)
    assert b'"code":0' in response, response
    return connection


def clients(browser, cluster):
    """Filters and pages the clients of another node, and opens one."""
    other = cluster.follower()
    with ExitStack() as connections:
        for number in range(51):
            connections.enter_context(connect_producer(other, f"picker-{number:02}"))
        browser.open("#/clients?search=warehouse")
        browser.counts(CLIENT_ROWS, 50)
        browser.press("Next")
        browser.counts(CLIENT_ROWS, 1)
        browser.press("picker-50")
        browser.sees("Remoting", "Java 4.9.8", "warehouse", USER, other.name, within="dialog")
        browser.look("client")
        browser.press("Close")
        browser.press("Consumers")
        browser.sees("No matches")
    browser.fill("main", search="billing")
    browser.sees("gRPC", "orders", "billing", within=CLIENT_ROWS)


def name_servers(browser, cluster):
    """Follows a name server through an outage."""
    [server] = cluster.name_servers
    browser.open("#/name-servers")
    browser.sees(server.address, "Registered")
    server.kill()
    browser.sees("0 of 1", "cannot reach the name server")
    browser.look("name-server-down")
    server.start()
    browser.sees("Registered")


def node_settings(browser, cluster):
    """Shows, filters and changes the settings of another node."""
    other, key = cluster.follower(), "recovery_bytes_per_second"
    browser.open("#/settings")
    browser.fill("main", node=f"#/settings?broker_group=broker-a&node={other.number}")
    browser.sees(other.admin, within="table")
    assert SECRET not in browser.texts("main")[0]
    browser.try_command("main")
    value = lambda: next(it["value"] for it in other.get(f"cluster/nodes/{other.number}/settings")["settings"] if it["key"] == key)
    before = value()
    command = browser.act("Change", "change_setting", of=key, value="777MiB")
    assert f"config set {key} 777MiB --node {other.number}" in command, command
    assert value() != before
    browser.fill("main", search="recovery_")
    browser.counts("tbody tr", 1)
    browser.sees("Changed at run time", f"After a restart: {before}")
    browser.act("Change", "change_setting", of=key, value=before)
    browser.press("Configured")
    browser.sees("No matches")


PARTS = [clients, name_servers, node_settings]
