"""Uses grpcio's built-in features with `library_server.py`, and prints its observations as one JSON object (C-HLT-3).

`TARGET` is the address, and `METADATA` is a JSON object with the headers for Pontoon. The observations under `library` must not
depend on the target. grpcio has no hedging, and hides the load report in the trailers from the application.
"""

import json
import os
import time
from typing import Any, Self

import grpc  # type: ignore[import-untyped]

TARGET = os.environ["TARGET"]
METADATA = tuple(json.loads(os.environ["METADATA"]).items())
TIMEOUT = 30
ECHO = "/test.Library/Echo"
FLAKY = "/test.Library/Flaky"
END = "/pontoon.Session/End"
RETRY = {
    "maxAttempts": 3,
    "initialBackoff": "0.01s",
    "maxBackoff": "0.01s",
    "backoffMultiplier": 1,
    "retryableStatusCodes": ["UNAVAILABLE"],
}


class Connection:
    """A channel with its own connection. With `channel_credentials`, the library's own calls have the headers too."""

    count = 0

    def __init__(self, config: object = None, *options: tuple[str, int], channel_credentials: bool = False) -> None:
        Connection.count += 1
        arguments = [("grpc.use_local_subchannel_pool", 1), ("grpc.service_config", json.dumps(config or {})), *options]
        if channel_credentials:
            # Call credentials need a secure channel. Local credentials provide one without TLS.
            plugin = grpc.metadata_call_credentials(lambda _, callback: callback(METADATA, None))
            credentials = grpc.composite_channel_credentials(grpc.local_channel_credentials(), plugin)
            self.channel = grpc.secure_channel(TARGET, credentials, arguments)
        else:
            self.channel = grpc.insecure_channel(TARGET, arguments)
        self.metadata = () if channel_credentials else METADATA

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    def call(self, method: str, request: bytes = b"served", *headers: tuple[str, str], **options: Any) -> str:
        """Returns the response, or the name of the error's status."""
        try:
            response = self.channel.unary_unary(method)(request, TIMEOUT, self.metadata + headers, **options)
        except grpc.RpcError as error:
            return str(error.code().name)
        return str(response.decode())

    def stream(self, method: str) -> Any:
        return self.channel.stream_stream(method)(iter([b""]), TIMEOUT, self.metadata)


def library() -> dict[str, object]:
    seen: dict[str, object] = {}
    for policy, settings in [
        ("round_robin", {}),
        ("pick_first", {}),
        ("weighted_round_robin", {"enableOobLoadReport": True}),
    ]:
        config = {"loadBalancingConfig": [{policy: settings}], "healthCheckConfig": {"serviceName": ""}}
        for name, channel_credentials in [("metadata", False), ("channel_credentials", True)]:
            with Connection(config, channel_credentials=channel_credentials) as connection:
                seen[f"{policy}_{name}"] = [connection.call(ECHO) for _ in range(3)]

    with Connection({"methodConfig": [{"name": [{}], "retryPolicy": RETRY}]}) as connection:
        seen["retry"] = connection.call(FLAKY, b"")
        start = time.monotonic()
        # The library may shorten each of the two delays by its jitter of 20%.
        seen["pushback"] = [connection.call(FLAKY, b"200"), time.monotonic() - start > 0.3]
        seen["negative_pushback"] = connection.call(FLAKY, b"-1")

    with Connection({"methodConfig": [{"name": [{}], "waitForReady": True}]}) as connection:
        seen["wait_for_ready"] = connection.call(ECHO)

    with Connection(None, ("grpc.keepalive_time_ms", 100), ("grpc.http2.max_pings_without_data", 0)) as connection:
        seen["keepalive"] = connection.call("/test.Library/Slow")

    with Connection() as connection:
        # These streams stay open during the other calls, which need a slot.
        streams = [
            connection.stream("/grpc.health.v1.Health/Watch"),
            connection.stream("/xds.service.orca.v3.OpenRcaService/StreamCoreMetrics"),
        ]
        seen["streams"] = [next(stream).hex() for stream in streams]
        text = "compressible " * 10_000
        algorithms = [grpc.Compression.Gzip, grpc.Compression.Deflate]
        seen["compression"] = [connection.call(ECHO, text.encode(), compression=one) == text for one in algorithms]
        reflection = connection.stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")
        seen["reflection"] = [message.decode() for message in reflection]
        seen["channelz"] = connection.call("/grpc.channelz.v1.Channelz/GetServers", b"")
    return seen


def pontoon() -> dict[str, object]:
    with Connection() as connection:
        return {
            "poll_seconds": [connection.call(ECHO, b"served", ("nvcf-poll-seconds", value)) for value in ["60", "", "soon"]],
            "end": [connection.call(END, b""), connection.call(ECHO)],
        }


if __name__ == "__main__":
    print(json.dumps({"library": library(), "pontoon": pontoon(), "connections": Connection.count}))
