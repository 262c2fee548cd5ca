"""A grpcio server for `library_client.py` and `grpc_libraries.mjs`. Prints a JSON line with its address when it listens.

Its standard services return fixed messages, because their packages need a newer protobuf than tritonclient allows.
"""

import json
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc  # type: ignore[import-untyped]

SERVING = b"\x08\x01"
# An OrcaLoadReport with a `cpu_utilization` of 0.5.
LOAD_REPORT = b"\x09" + struct.pack("<d", 0.5)
TIMEOUT = 60


def previous_attempts(context: grpc.ServicerContext) -> int:
    return int(dict(context.invocation_metadata()).get("grpc-previous-rpc-attempts", 0))


def await_cancellation(context: grpc.ServicerContext) -> None:
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait(TIMEOUT)


def echo(request: bytes, context: grpc.ServicerContext) -> bytes:
    context.set_compression(grpc.Compression.Gzip)
    context.set_trailing_metadata([("endpoint-load-metrics-bin", LOAD_REPORT)])
    return request


def slow(request: bytes, _: grpc.ServicerContext) -> bytes:
    time.sleep(1.5)
    return request


def flaky(pushback: bytes, context: grpc.ServicerContext) -> bytes:
    """Fails the first two attempts. The request is their pushback in milliseconds, or empty."""
    attempt = previous_attempts(context) + 1
    if attempt < 3:
        if pushback:
            context.set_trailing_metadata([("grpc-retry-pushback-ms", pushback.decode())])
        context.abort(grpc.StatusCode.UNAVAILABLE, f"attempt {attempt}")
    return f"attempt {attempt}".encode()


def hedged(_: bytes, context: grpc.ServicerContext) -> bytes:
    """Never responds to the first attempt."""
    attempt = previous_attempts(context) + 1
    if attempt == 1:
        await_cancellation(context)
    return f"attempt {attempt}".encode()


def endless(message: bytes) -> grpc.RpcMethodHandler:
    """A stream that sends one message, and stays open."""

    def stream(_: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        yield message
        await_cancellation(context)

    return grpc.unary_stream_rpc_method_handler(stream)


def main() -> None:
    unary = grpc.unary_unary_rpc_method_handler
    services = {
        "test.Library": {"Echo": unary(echo), "Slow": unary(slow), "Flaky": unary(flaky), "Hedged": unary(hedged)},
        "grpc.health.v1.Health": {"Check": unary(lambda *_: SERVING), "Watch": endless(SERVING)},
        "xds.service.orca.v3.OpenRcaService": {"StreamCoreMetrics": endless(LOAD_REPORT)},
        "grpc.reflection.v1.ServerReflection": {
            "ServerReflectionInfo": grpc.stream_stream_rpc_method_handler(lambda requests, _: (b"services" for _ in requests))
        },
        "grpc.channelz.v1.Channelz": {"GetServers": unary(lambda *_: b"servers")},
    }
    handlers = [grpc.method_handlers_generic_handler(name, methods) for name, methods in services.items()]
    # Without this option, the server closes a connection with frequent keepalives.
    server = grpc.server(ThreadPoolExecutor(32), handlers, options=[("grpc.http2.max_ping_strikes", 0)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(json.dumps({"event": "listening", "address": f"127.0.0.1:{port}"}), flush=True)
    server.wait_for_termination()


if __name__ == "__main__":
    main()
