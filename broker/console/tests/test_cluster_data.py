"""Browser tests of the pages for clients, name servers and node settings."""

import base64
import hmac
import json
import socket
import struct
from contextlib import ExitStack, suppress

from harness import SECRET, TIMEOUT_S, USER, kill, until

CLIENT_ROWS = "[aria-label=Clients] tbody tr"

PAGES = {
    # An HTTP producer is connected only during a request, so its dialog would fail.
    "clients": ("#/clients?search=orders&role=CONSUMER", "billing", "shipping", "Clients per node"),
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
        browser.sees("These are the 50 busiest clients")
        browser.press("Client ID")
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


def noisy_client(browser, cluster):
    """Finds the busiest producer and the busiest consumer, and disconnects a client from two nodes."""
    first_row = lambda: browser.texts(CLIENT_ROWS)[0]
    cluster.here.post("topics", {"name": "flood"})
    words = ["bench", "send", "--topic=flood", "--rate=100", "--seconds=600", "--connections=1", f"--endpoint={cluster.here.client}"]
    flood = cluster.run(words, cluster.directory / "flood.log", RAFTMQ_ACCESS_KEY=USER, RAFTMQ_SECRET_KEY=SECRET)
    try:
        browser.open("#/clients")
        until("the flood is first", lambda: "flood" in first_row())
        browser.look("clients-by-rate")
        browser.press("Consumed")
        until("a consumer is first", lambda: "orders" in first_row() and "order=RECEIVED" in browser.js("location.hash"))
    finally:
        kill(flood)
    with connect_producer(cluster.here, "noisy") as first, connect_producer(cluster.follower(), "noisy") as second:
        browser.open("#/clients?search=noisy")
        browser.press("Disconnect", of="noisy")
        browser.sees("Connections that will be closed: 2", "reconnect", within="dialog")
        browser.look("disconnect")
        browser.press("Cancel")
        browser.press("noisy")
        command = browser.act("Disconnect", "disconnect_client", preview="Connections that will be closed: 2")
        assert f"client disconnect noisy --user {USER} --execute" in command, command
        for connection in (first, second):
            with suppress(ConnectionResetError):
                assert connection.recv(4096) == b""
    browser.sees("No matches")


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


PARTS = [clients, noisy_client, name_servers, node_settings]
