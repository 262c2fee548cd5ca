"""A minimal gRPC client for a node's admin socket. A process per command would take a hundred times the CPU."""

import socket
import struct
from collections.abc import Mapping
from pathlib import Path

# The timeout of any request, and of a process's start or exit, in seconds.
TIMEOUT = 60

# HTTP/2 frame types and flags.
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4

# Far more than one response has.
FRAMES_MAX = 1000

# A message to send, by the field numbers of proto/pontoon/admin/v1/admin.proto.
Fields = Mapping[int, "int | str | Fields"]


class Failure(Exception):
    """The run can't continue."""


def varint(value: int) -> bytes:
    groups = [value >> shift & 0x7F for shift in range(0, max(value.bit_length(), 1), 7)]
    return bytes([group | 0x80 for group in groups[:-1]] + groups[-1:])


def encode(fields: Fields) -> bytes:
    encoded = b""
    for number, value in fields.items():
        if isinstance(value, int):
            encoded += varint(number << 3) + varint(value)
        else:
            content = value.encode() if isinstance(value, str) else encode(value)
            encoded += varint(number << 3 | 2) + varint(len(content)) + content
    return encoded


def read_varint(data: bytes, start: int) -> tuple[int, int]:
    """Returns the value and the next offset."""
    value = 0
    for length, byte in enumerate(data[start : start + 10]):
        value |= (byte & 0x7F) << 7 * length
        if byte < 0x80:
            return value, start + length + 1
    raise Failure("a response has an invalid varint")


class Message:
    """A received message. It must have no fixed-width fields."""

    def __init__(self, data: bytes) -> None:
        self.numbers: dict[int, int] = {}
        self._contents: dict[int, list[bytes]] = {}
        offset = 0
        while offset < len(data):
            tag, offset = read_varint(data, offset)
            value, offset = read_varint(data, offset)
            if tag & 7 == 0:
                self.numbers[tag >> 3] = value
            elif tag & 7 == 2:
                self._contents.setdefault(tag >> 3, []).append(data[offset : offset + value])
                offset += value
            else:
                raise Failure(f"a response has a field of wire type {tag & 7}")

    def text(self, number: int) -> str:
        return self._contents[number][0].decode()

    def messages(self, number: int) -> list["Message"]:
        return [Message(content) for content in self._contents.get(number, [])]


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


class Admin:
    """One connection, for one thread at a time."""

    def __init__(self, path: Path) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(TIMEOUT)
        self._socket.connect(str(path))
        self._reader = self._socket.makefile("rb")
        self._socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))
        self._stream = -1
        self._unacknowledged = 0

    def call(self, method: str, fields: Fields) -> Message:
        """Makes a unary call. Response headers aren't decoded: a call has failed if it returns no message."""
        self._send(method, encode(fields))
        body = b""
        for _ in range(FRAMES_MAX):
            kind, flags, stream, payload = self._receive()
            if kind == GOAWAY or (kind == RST_STREAM and stream == self._stream):
                break
            if kind == DATA:
                body += payload
                self._unacknowledged += len(payload)
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self._socket.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
            elif kind == HEADERS and flags & END_STREAM:
                if body:
                    return Message(body[5:])
                break
        raise Failure(f"{method} has failed for {fields}")

    def _send(self, method: str, message: bytes) -> None:
        self._stream += 2
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": "localhost",
            ":path": f"/pontoon.admin.v1.Admin/{method}",
            "content-type": "application/grpc",
            "te": "trailers",
        }
        # HPACK literals without indexing, each shorter than 127 bytes.
        block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in headers.items())
        frames = frame(HEADERS, END_HEADERS, self._stream, block.encode())
        frames += frame(DATA, END_STREAM, self._stream, struct.pack(">BI", 0, len(message)) + message)
        if self._unacknowledged:
            frames += frame(WINDOW_UPDATE, 0, 0, self._unacknowledged.to_bytes(4))
            self._unacknowledged = 0
        self._socket.sendall(frames)

    def _receive(self) -> tuple[int, int, int, bytes]:
        header = self._reader.read(9)
        if len(header) < 9:
            raise Failure("the node has closed its admin socket")
        return header[3], header[4], int.from_bytes(header[5:]), self._reader.read(int.from_bytes(header[:3]))
