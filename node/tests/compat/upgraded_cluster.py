"""A `pontoon dev` cluster whose binary can be replaced, with the clients that call it."""

import http.client
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import grpc  # type: ignore[import-untyped]
from tritonclient.grpc import (  # type: ignore[import-not-found]
    service_pb2,
    service_pb2_grpc,
)

REGIONS = range(3)
# In seconds. The second also covers the stop or start of a node.
COMMAND_TIMEOUT = 60
STATE_TIMEOUT = 120


class Sum(NamedTuple):
    """A response of the demo worker."""

    total: int
    request_id: str


def wait_until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + STATE_TIMEOUT
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def run(binary: Path, *args: str, env: dict[str, str] | None = None, cwd: Path | None = None, timeout: int = COMMAND_TIMEOUT) -> str:
    """Returns the output of a command, which must succeed."""
    done = subprocess.run([binary, *args], capture_output=True, text=True, env=env, cwd=cwd, timeout=timeout, check=False)
    assert done.returncode == 0, f"{binary.name} {' '.join(args)}: exit code {done.returncode}: {done.stderr.strip()[-300:]}"
    return done.stdout


class Cluster(ExitStack):
    """Its processes end with its `with` block."""

    def __init__(self, home: Path, old: Path, new: Path) -> None:
        super().__init__()
        self.home = home
        self.old = old
        self.new = new
        self.program = home / "pontoon"
        self.data = home / "data"
        # The content of the ready file.
        self.info: dict[str, Any] = {}

    def install(self, binary: Path) -> None:
        """Replaces the binary that nodes start from."""
        shutil.copy(binary, self.home / "next")
        (self.home / "next").replace(self.program)

    def spawn(self, binary: Path, *args: str, **variables: str) -> "subprocess.Popen[bytes]":
        """Starts a command, whose output goes to a log of its name. Its standard input closes when this program ends."""
        with (self.home / f"{args[0]}.log").open("ab") as log:
            process = subprocess.Popen([binary, *args], env={**os.environ, **variables}, stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start(self) -> None:
        ready = self.home / "ready.json"
        ready.unlink(missing_ok=True)
        flags = ["--ports=auto", f"--data-dir={self.data}", f"--ready-file={ready}", "--exit-with-stdin"]
        # With its own runtime directory, it doesn't replace a user's cluster as the most recent one.
        self.dev = self.spawn(self.program, "dev", *flags, XDG_RUNTIME_DIR=str(self.home))
        self.callback(self.stop)
        wait_until("the cluster is ready", lambda: self.dev.poll() is not None or (ready.exists() and ready.stat().st_size))
        assert self.dev.poll() is None, "the cluster did not start"
        self.info = json.loads(ready.read_text())

    def stop(self) -> None:
        self.dev.send_signal(signal.SIGINT)
        self.dev.wait(60)

    def node(self, region: int) -> dict[str, str]:
        node: dict[str, str] = self.info["regions"][region]["nodes"][0]
        return node

    def restart_node(self, region: int) -> None:
        for verb in ("stop", "start"):
            run(self.program, "dev", verb, self.node(region)["name"], f"--data-dir={self.data}", timeout=STATE_TIMEOUT)

    def admin(self, *args: str, binary: Path | None = None, region: int = 0) -> Any:
        """Runs an admin command, by default with the release's binary, and returns its JSON."""
        environment = {**os.environ, "PONTOON_ENDPOINT": "http://" + self.node(region)["admin"], "PONTOON_TOKEN": self.info["admin_token"]}
        return json.loads(run(binary or self.old, *args, "-o", "json", env=environment).strip() or "null")

    def attach(self, key: str) -> "subprocess.Popen[bytes]":
        """Starts a sidecar of the release in front of the first demo worker."""
        nodes = ",".join(self.node(region)["worker"] for region in REGIONS)
        first = self.info["regions"][0]
        options = ["--worker", first["sidecars"][0]["worker"], "--nodes", nodes, "--region", first["name"], "--exit-with-stdin"]
        return self.spawn(self.old, "sidecar", *options, PONTOON_WORKER_KEY=key)

    def publish(self, name: str, *settings: str) -> str:
        """Creates a function of the demo tenant with one version and one worker, and returns its id."""
        tenant = self.info["tenant"]
        function: str = self.admin("function", "create", name, "--tenant", tenant)["id"]
        version = self.admin("version", "create", "--function", function, *settings)["id"]
        self.attach(self.admin("key", "create", "--kind", "worker", "--tenant", tenant, "--version", version)["secret"])
        return function

    def channel(self, at: int | str) -> grpc.Channel:
        """A new gRPC connection to a region or an address."""
        address = at if isinstance(at, str) else self.node(at)["client"]
        return grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)])

    def add(self, at: int | str | grpc.Channel, x: int, *, key: str = "", request_id: str = "", function: str = "") -> Sum:
        """Calls the demo worker on this channel, or on a new one to a region or an address."""
        request = service_pb2.ModelInferRequest(model_name="sum", raw_input_contents=[x.to_bytes(8, "little")])
        request.inputs.add(name="x", datatype="INT64", shape=[1])
        metadata = [("authorization", "Bearer " + (key or self.info["api_key"])), ("function-id", function or self.info["function_id"])]
        if request_id:
            metadata.append(("nvcf-reqid", request_id))
        with self.channel(at) if isinstance(at, int | str) else nullcontext(at) as channel:
            response, call = service_pb2_grpc.GRPCInferenceServiceStub(channel).ModelInfer.with_call(request, metadata=metadata, timeout=20)
            raw = response.raw_output_contents
            total = int.from_bytes(raw[0][:8], "little") if raw else response.outputs[0].contents.int64_contents[0]
            return Sum(total, dict(call.initial_metadata())["nvcf-reqid"])

    def request(self, region: int, method: str, path: str, key: str, body: dict[str, str] | None = None, error: int = 0) -> Any:
        """Sends an HTTP request, which must succeed with JSON, or else have the status `error`."""
        with closing(http.client.HTTPConnection(self.node(region)["client"], timeout=20)) as connection:
            connection.request(method, path, json.dumps(body) if body else None, {"authorization": "Bearer " + key})
            response = connection.getresponse()
            text = response.read()
        assert response.status == error if error else response.status // 100 == 2, f"{method} {path}: {response.status} {text!r}"
        return None if error else json.loads(text)
