"""Writes responses and events to standard output."""

import json
import sys
import threading
import time

LOCK = threading.Lock()
# Bodies are encoded as Latin-1 text, with one character per byte.
BODY = "latin-1"


def write(line):
    text = json.dumps(line) + "\n"
    with LOCK:
        sys.stdout.write(text)
        sys.stdout.flush()


def describe(message):
    return {
        "at_ms": time.time_ns() // 1_000_000,
        "body": message.body.decode(BODY),
        "topic": message.topic,
        "tag": message.tag,
        "keys": " ".join(message.keys),
        "message_id": message.message_id,
        "attempt": message.delivery_attempt,
        "born_host": message.born_host,
        "lite_topic": message.lite_topic,
        "priority": message.priority,
        "properties": dict(message.properties),
        "corrupted": message.corrupted,
    }
