"""A gRPC client that keeps its session across connections, and retries only the calls that no worker has received.

Needs `pip install 'tritonclient[grpc]'`, and the variables URL, API_KEY and FUNCTION_ID. See docs/guides/clients.md.
"""

import os
import random
import time

import grpc
from tritonclient.grpc import service_pb2, service_pb2_grpc

ADDRESS = os.environ["URL"].removeprefix("https://")
ATTEMPTS = 6
SAFE_TO_RETRY = (
    "exceeded rate limit",
    "session directory unavailable",
    "node is draining",
    "the credential can't be checked",
    "failed to establish link to worker",
)

metadata = {"authorization": "Bearer " + os.environ["API_KEY"], "function-id": os.environ["FUNCTION_ID"]}


def add_once(x: int) -> int:
    """Adds x to the session's sum, on a new connection."""
    request = service_pb2.ModelInferRequest(model_name="sum")
    request.inputs.add(name="x", datatype="INT64", shape=[1]).contents.int64_contents.append(x)
    with grpc.secure_channel(ADDRESS, grpc.ssl_channel_credentials()) as channel:
        stub = service_pb2_grpc.GRPCInferenceServiceStub(channel)
        response, call = stub.ModelInfer.with_call(request, metadata=list(metadata.items()), timeout=60)
    metadata["nvcf-reqid"] = dict(call.initial_metadata())["nvcf-reqid"]
    return int(response.outputs[0].contents.int64_contents[0])


def add(x: int, attempt: int = 1) -> int:
    try:
        return add_once(x)
    except grpc.RpcError as error:
        if error.details() == "no existing session found":
            del metadata["nvcf-reqid"]  # The next call opens a new session.
        if attempt == ATTEMPTS or not error.details().startswith(SAFE_TO_RETRY):
            raise
    time.sleep(2 ** (attempt - 1) * random.uniform(1, 1.5))
    return add(x, attempt + 1)


print("sums:", add(40), add(2))
