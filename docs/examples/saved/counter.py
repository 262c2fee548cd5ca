"""A gRPC server that keeps a sum for each session in memory. docs/guides/saved-sessions.md explains it."""

import json
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc

sums: dict[str, int] = {}


def add(request: bytes, context: grpc.ServicerContext) -> bytes:
    session = str(dict(context.invocation_metadata())["nvcf-reqid"])
    sums[session] += int(request)
    return b"%d" % sums[session]


class State(BaseHTTPRequestHandler):
    """Moves a session's state. It has a port of its own, which no client can reach."""

    def do_PUT(self) -> None:
        sums[self.path[1:]] = int(self.body() or 0)
        self.respond(b"")

    def do_GET(self) -> None:
        self.respond(b"%d" % sums[self.path[1:]])

    def do_POST(self) -> None:
        sums.pop(json.loads(self.body())["request_id"], None)
        self.respond(b"")

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers["content-length"]))

    def respond(self, body: bytes) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)


states = ThreadingHTTPServer(("127.0.0.1", 8001), State)
service = grpc.method_handlers_generic_handler("Counter", {"Add": grpc.unary_unary_rpc_method_handler(add)})
server = grpc.server(ThreadPoolExecutor(), [service])
server.add_insecure_port("127.0.0.1:8000")
server.start()
states.serve_forever()
