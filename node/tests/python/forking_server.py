"""Four processes share a port, and each serves one connection at a time. A response has its session's count in that process.

The arguments are `defer`, `each`, `late` or `plain`, and the address. With `defer`, a process accepts only connections that have data, as in uWSGI.
With `each`, the four are idle helpers, and their parent forks for each connection. With `late`, they start only at SIGUSR1.
`/block/PATH` creates the file PATH.PID, and responds once PATH exists.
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
        body = b'{"count": %d}' % counts[session]
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
host, port = sys.argv[2].rsplit(":", 1)
server = http.server.HTTPServer((host, int(port)), Handler)
server.socket.listen(128)
if sys.argv[1] == "defer":
    server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 60)
if sys.argv[1] == "late":
    signal.sigwait([signal.SIGUSR1])
for _ in range(4):
    if not os.fork():
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if sys.argv[1] == "each":
            signal.pause()
        while True:
            connection, client = server.get_request()
            with connection, contextlib.suppress(OSError):
                server.process_request(connection, client)
print("forked", flush=True)
if sys.argv[1] == "each":
    forking = socketserver.ForkingTCPServer(server.server_address, Handler, bind_and_activate=False)
    forking.socket = server.socket
    forking.serve_forever()
signal.pause()
