"""Children share their parent's port, and each serves one connection at a time. A response has its session's count in that process.

The arguments are the mode and the address:

| mode | children |
| --- | --- |
| `four` | four on the parent's listener |
| `own` | two with their own listeners (`SO_REUSEPORT`) |
| `one` | one, which accepts only connections that have data, as in uWSGI |
| `each` | one idle helper, and one for each connection |

The parent replaces a child that exits. `/block/PATH` creates the file PATH.PID, and responds once PATH exists.
"""

import collections
import contextlib
import ctypes
import http.server
import os
import signal
import socket
import socketserver
import sys
import time
from pathlib import Path

PR_SET_PDEATHSIG = 1

counts: collections.Counter[str | None] = collections.Counter()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path.startswith("/block/"):
            release = Path(self.path.removeprefix("/block"))
            Path(f"{release}.{os.getpid()}").touch()
            while not release.exists():
                time.sleep(0.01)
        session = self.headers["nvcf-reqid"]
        counts[session] += 1
        body = b'{"count": %d, "process": %d}' % (counts[session], os.getpid())
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def listen() -> socket.socket:
    host, port = address.rsplit(":", 1)
    return socket.create_server((host, int(port)), reuse_port=mode == "own")


def fork() -> None:
    if os.fork():
        return
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if mode == "own":
        server.socket = listen()
    os.write(1, b"Booting worker %d\n" % os.getpid())
    if mode == "each":
        signal.pause()
    while True:
        connection, client = server.get_request()
        with connection, contextlib.suppress(OSError):
            server.finish_request(connection, client)


mode, address = sys.argv[1:]
server = socketserver.ForkingTCPServer(("", 0), Handler, bind_and_activate=False)
if mode != "own":
    server.socket = listen()
if mode == "one":
    server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 60)
for _ in range({"four": 4, "own": 2}.get(mode, 1)):
    fork()
if mode == "each":
    server.serve_forever()
while True:
    os.wait()
    fork()
