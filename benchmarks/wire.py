"""Minimal gRPC and remoting clients for 127.0.0.1, with one request in flight and no dependencies."""

import json
import socket
import struct

# HTTP/2 frame types, flags and defaults (RFC 9113).
DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
END_STREAM = 1
ACK = 1
END_HEADERS = 4
INITIAL_WINDOW_SIZE = 4
DEFAULT_WINDOW_BYTES = 65_535
WINDOW_BYTES_MAX = 2**31 - 1
FRAME_BYTES_MAX = 16_384


def varint(number):
    encoded = bytearray()
    while number >= 128:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def field(number, value):
    """Encodes a protobuf field whose value is an integer, a string or an encoded message."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    if isinstance(value, str):
        value = value.encode()
    return varint(number << 3 | 2) + varint(len(value)) + value


def fixed64(number, value):
    return varint(number << 3 | 1) + struct.pack("<Q", value)


class Connection:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=20)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")

    def read(self, length):
        data = self.reader.read(length)
        if len(data) < length:
            raise OSError("the server closed the connection")
        return data


def remoting_frame(code, fields, body=b"", opaque=1):
    header = json.dumps({"code": code, "language": "JAVA", "version": 0, "opaque": opaque, "flag": 0, "extFields": fields})
    return struct.pack(">II", 4 + len(header) + len(body), len(header)) + header.encode() + body


class Remoting(Connection):
    def call(self, code, fields):
        """Sends a request, and returns the undecoded response."""
        self.socket.sendall(remoting_frame(code, fields))
        return self.read(int.from_bytes(self.read(4), "big"))


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


class Grpc(Connection):
    """A connection that can receive 2 GiB in total, because it never extends its flow control window."""

    def __init__(self, port):
        super().__init__(port)
        self.stream = -1
        self.connection_window = DEFAULT_WINDOW_BYTES
        self.initial_window = DEFAULT_WINDOW_BYTES
        # The bytes that the current stream has sent, less the server's window updates.
        self.outstanding = 0
        self.socket.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW_BYTES_MAX))
            + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BYTES_MAX - DEFAULT_WINDOW_BYTES))
        )

    def call(self, path, message):
        """Makes a unary call, and returns the undecoded response message."""
        self.stream += 2
        self.outstanding = 0
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost", "content-type": "application/grpc"}
        literals = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())
        output = frame(HEADERS, END_HEADERS, self.stream, literals.encode())
        unsent = struct.pack(">BI", 0, len(message)) + message
        response = bytearray()
        while True:
            window = min(self.connection_window, self.initial_window - self.outstanding, FRAME_BYTES_MAX)
            if unsent and window > 0:
                part = unsent[:window]
                unsent = unsent[window:]
                self.connection_window -= len(part)
                self.outstanding += len(part)
                self.socket.sendall(output + frame(DATA, 0 if unsent else END_STREAM, self.stream, part))
                output = b""
            elif self.receive(response):
                break
        if not response:
            raise OSError(f"{path} failed with a gRPC error status")
        return response[5:]

    def receive(self, response):
        """Handles one frame, appends its data to `response`, and returns whether the response is complete."""
        length, kind, flags, stream = struct.unpack(">IBBI", b"\0" + self.read(9))
        payload = self.read(length)
        if kind == DATA:
            response.extend(payload)
        elif kind == WINDOW_UPDATE and stream == 0:
            self.connection_window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream == self.stream:
            self.outstanding -= int.from_bytes(payload, "big")
        elif kind == SETTINGS and not flags & ACK:
            self.initial_window = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW_SIZE, self.initial_window)
            self.socket.sendall(frame(SETTINGS, ACK, 0))
        elif kind == PING:
            self.socket.sendall(frame(PING, ACK, 0, payload))
        elif kind in (RST_STREAM, GOAWAY):
            raise OSError(f"the server aborted the request with HTTP/2 frame type {kind}: {payload}")
        return kind in (DATA, HEADERS) and bool(flags & END_STREAM)
