"""A producer for every message type that the client supports."""

from rocketmq import (
    ClientConfiguration,
    Credentials,
    Message,
    Producer,
    TransactionChecker,
    TransactionResolution,
)

from output import BODY, describe, write

RESOLUTIONS = {
    "commit": TransactionResolution.COMMIT,
    "rollback": TransactionResolution.ROLLBACK,
    "unknown": TransactionResolution.TRANSACTION_RESOLUTION_UNSPECIFIED,
}


def configuration(command):
    credentials = Credentials(command.get("access_key"), command.get("secret_key"))
    return ClientConfiguration(command["name_server"], credentials)


class Sender(TransactionChecker):
    def __init__(self, command):
        self._id = command["id"]
        # Transaction decisions by message body: one for the send, then one for each check.
        self._decisions = {}
        checker = self if command.get("transactions") else None
        tls = command.get("tls", False)
        self.client = Producer(configuration(command), [command["topic"]], checker, tls_enable=tls)
        self.client.startup()

    def check(self, message):
        write({"id": self._id, **describe(message)})
        return RESOLUTIONS[self._decide(message.body.decode(BODY))]

    def _decide(self, body):
        left = self._decisions.get(body)
        return left.pop(0) if left else "unknown"

    def send(self, command):
        message = new_message(command)
        how = command.get("how")
        if how == "transaction":
            receipt = self._send_in_transaction(command, message)
        elif how == "async":
            receipt = self.client.send_async(message).result()
        else:
            receipt = self.client.send(message)
        return {"message_id": receipt.message_id, "recall_handle": receipt.recall_handle}

    def _send_in_transaction(self, command, message):
        body = command["bodies"][0]
        self._decisions[body] = command["decisions"]
        transaction = self.client.begin_transaction()
        receipt = self.client.send(message, transaction)
        decision = self._decide(body)
        if decision == "commit":
            transaction.commit()
        elif decision == "rollback":
            transaction.rollback()
        return receipt

    def recall(self, command):
        return {"message_id": self.client.recall_message(command["topic"], command["handle"])}


def new_message(command):
    message = Message()
    message.topic = command["topic"]
    message.body = command["bodies"][0].encode(BODY)
    for name in ("tag", "message_group", "priority", "lite_topic"):
        if name in command:
            setattr(message, name, command[name])
    for key in command.get("keys", "").split():
        message.keys = key  # The setter adds to the set of keys.
    for key, value in command.get("properties", {}).items():
        message.add_property(key, value)
    if "deliver_at_ms" in command:
        message.delivery_timestamp = command["deliver_at_ms"] // 1000
    return message
