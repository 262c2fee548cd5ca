"""A gRPC server with three processes, each with its own listener (`SO_REUSEPORT`) on the address in the argument.

The headers of a response from `/test.Counter/Count` have its process, and its session's count there.
"""

import collections
import ctypes
import importlib
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

PR_SET_PDEATHSIG = 1

counts: collections.Counter[str] = collections.Counter()


def count(_requests: object, context: Any) -> bytes:
    session = dict(context.invocation_metadata())["nvcf-reqid"]
    counts[session] += 1
    context.send_initial_metadata([("count", str(counts[session])), ("process", str(os.getpid()))])
    return b""


for _ in range(3):
    if not os.fork():
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        # gRPC must not be loaded before a fork.
        grpc = importlib.import_module("grpc")
        handler = grpc.method_handlers_generic_handler("test.Counter", {"Count": grpc.stream_unary_rpc_method_handler(count)})
        server = grpc.server(ThreadPoolExecutor(4), [handler], options=[("grpc.so_reuseport", 1)])
        server.add_insecure_port(sys.argv[1])
        server.start()
        os.write(1, b"Booting worker %d\n" % os.getpid())
        server.wait_for_termination()
signal.pause()
