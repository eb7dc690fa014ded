"""The cells that compare.py measures. A cell is written as ROW[:LOAD][@ROUND_TRIP_MS][+FLUSH_DELAY_MS].

Applications have a producer with 32 threads, and push consumers. LOAD is a fixed rate, without which they send as fast as they consume.
  plain, fifo, transactions   one topic and one consumer group
  groups                      one topic and 10 consumer groups
  topics                      100 topics and one consumer group

Fleets are remoting consumers that share up to 100 topics and 50 messages per second. LOAD is SERVICESxTOPICS_PER_SERVICE.
  fleet                       the time to start, and the latency of deliveries
  kill-leader, kill-follower  the same, but a node is killed in the middle

The other rows use `raftmq bench`, which costs little, so that they measure the server. Messages have a tag and a key.
  send                        LOAD sends of 1 KiB in flight
  paced, end-to-end           LOAD messages per second, until their acknowledgement or their delivery
  batches, small-batches      LOAD requests in flight, with 32 bodies of 1 KiB, or with 128 bodies of 100 bytes
  large                       LOAD requests in flight, with one body of 64 KiB
  receive                     consumption of a backlog, LOAD messages at a time: remoting pulls, or gRPC receives and acknowledgements
  quiet                       the latency of one synchronous producer beside a peak of `batches:LOAD` on another topic
  peak-receive                the rate of consumers that read such a peak
  pulls                       the memory of LOAD waiting remoting pulls

The round trip between nodes is 0 ms by default. If it is in all cells, the nodes connect without the delay proxy.
"""

import re
from typing import NamedTuple

SETS = {
    "ceiling": "send:1 send:16 send:256 batches:32 small-batches:32 receive:32",
    "peak": "quiet:256 peak-receive:256",
    "applications": "plain groups topics fifo transactions",
    "fleets": "fleet:1x5 fleet:1x100 fleet:120x5",
    "sends": "send:1 send:16 send:256 paced:1000 end-to-end:1000",
}


class Shape(NamedTuple):
    """The arguments of java/Application.java."""

    message_type: str
    topics: int
    services: int
    topics_per_service: int


APPLICATIONS = {
    "plain": Shape("NORMAL", 1, 1, 1),
    "groups": Shape("NORMAL", 1, 10, 1),
    "topics": Shape("NORMAL", 100, 1, 100),
    "fifo": Shape("FIFO", 1, 1, 1),
    "transactions": Shape("TRANSACTION", 1, 1, 1),
}
KILLS = ["kill-leader", "kill-follower"]
FLEETS = ["fleet", *KILLS]
SEND_ROWS = ["send", "paced", "batches", "small-batches", "large"]
TOPIC_ROWS = [*SEND_ROWS, "end-to-end", "receive", "quiet", "peak-receive"]
FLEET_TOPICS_MAX = 100
FLEET_MESSAGES_PER_S = 50
SYNTAX = re.compile(r"(?P<row>[a-z-]+)(:(?P<load>\d+)(x(?P<topics>\d+))?)?(@(?P<round_trip>\d+))?(\+(?P<flush>\d+))?")


class Cell(NamedTuple):
    name: str
    row: str
    load: int
    topics_per_service: int
    round_trip_ms: int
    flush_delay_ms: int

    @classmethod
    def parse(cls, text):
        """Raises ValueError if the text is not a cell."""
        found = SYNTAX.fullmatch(text)
        if not found or found["row"] not in [*APPLICATIONS, *FLEETS, *TOPIC_ROWS, "pulls"]:
            raise ValueError(f"{text} is neither a cell nor a set")
        cell = cls(
            name=text,
            row=found["row"],
            load=int(found["load"] or 0),
            topics_per_service=int(found["topics"] or 0),
            round_trip_ms=int(found["round_trip"] or 0),
            flush_delay_ms=int(found["flush"] or 0),
        )
        if not cell.load and cell.row not in APPLICATIONS:
            raise ValueError(f"{text} needs a load")
        if cell.row in FLEETS and not 1 <= cell.topics_per_service <= FLEET_TOPICS_MAX:
            raise ValueError(f"{text} needs a load such as 120x5, with at most {FLEET_TOPICS_MAX} topics per service")
        return cell

    def shape(self):
        if self.row in APPLICATIONS:
            return APPLICATIONS[self.row]
        return Shape("NORMAL", min(FLEET_TOPICS_MAX, self.load * self.topics_per_service), self.load, self.topics_per_service)

    def rate(self):
        return FLEET_MESSAGES_PER_S if self.row in FLEETS else self.load

    def needs_own_server(self):
        """Returns whether the cell kills a node, or measures memory that earlier cells would distort."""
        return self.row in [*FLEETS, "pulls"]

    def warm_up(self):
        """Returns a cell that runs the same code, but often enough for the JIT compiler."""
        if self.row in FLEETS:
            return Cell.parse("groups")
        if self.row in ["send", "paced"]:
            return Cell.parse("send:256")
        if self.row in ["quiet", "peak-receive"]:
            return Cell.parse("batches:32")
        return Cell.parse(self.row) if self.row in APPLICATIONS else self
