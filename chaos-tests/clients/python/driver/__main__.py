"""Executes test commands with the official client. See chaos-tests/clients/README.md."""

import json
import os
import sys
import threading

import consumers
import producer
from output import write

CLIENTS = {}


def answer(command):
    told = {"seq": command["seq"]}
    try:
        told.update(carry_out(command) or {})
    except BaseException as error:  # The client raises many unrelated exception types.
        told["error"] = f"{type(error).__name__}: {error}"
    write(told)


def carry_out(command):
    do, client = command["do"], command["id"]
    if do == "producer":
        CLIENTS[client] = producer.Sender(command)
    elif do == "consumer":
        CLIENTS[client] = consumers.start(command)
    elif do == "stop":
        CLIENTS.pop(client).client.shutdown()
    else:
        return getattr(CLIENTS[client], do)(command)
    return None


if __name__ == "__main__":
    for line in sys.stdin:
        # Each command gets a thread, because some commands block for a long time.
        threading.Thread(target=answer, args=(json.loads(line),)).start()
    # A normal exit would wait for threads that are still blocked.
    os._exit(0)
