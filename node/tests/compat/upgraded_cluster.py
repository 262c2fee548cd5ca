"""A `pontoon dev` cluster whose binary can be replaced, with the clients that call it."""

import http.client
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import grpc  # type: ignore[import-untyped]
from tritonclient.grpc import (  # type: ignore[import-not-found]
    service_pb2,
    service_pb2_grpc,
)

REGIONS = range(3)
# In seconds. The second also covers the stop or start of a node.
COMMAND_TIMEOUT = 60
STATE_TIMEOUT = 120

Item = TypeVar("Item")
Result = TypeVar("Result")


class Sum(NamedTuple):
    """A response of the demo worker."""

    total: int
    request_id: str


class Function(NamedTuple):
    id: str
    worker_key: str


def wait_until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + STATE_TIMEOUT
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def concurrently(function: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    with ThreadPoolExecutor() as threads:
        return list(threads.map(function, items))


def attempt(
    binary: Path, *args: str, env: dict[str, str] | None = None, cwd: Path | None = None, timeout: int = COMMAND_TIMEOUT
) -> "subprocess.CompletedProcess[str]":
    """Runs a command, which may fail."""
    return subprocess.run([binary, *args], capture_output=True, text=True, env=env, cwd=cwd, timeout=timeout, check=False)


def run(binary: Path, *args: str, env: dict[str, str] | None = None, cwd: Path | None = None, timeout: int = COMMAND_TIMEOUT) -> str:
    """Returns the output of a command, which must succeed."""
    done = attempt(binary, *args, env=env, cwd=cwd, timeout=timeout)
    assert done.returncode == 0, f"{binary.name} {' '.join(args)}: exit code {done.returncode}: {done.stderr.strip()[-300:]}"
    return done.stdout


def fetch(address: str, method: str, path: str, key: str = "", body: dict[str, str] | None = None) -> tuple[int, bytes]:
    """Sends an HTTP request, and returns the status and the body of its response."""
    with closing(http.client.HTTPConnection(address, timeout=20)) as connection:
        connection.request(method, path, json.dumps(body) if body else None, {"authorization": "Bearer " + key} if key else {})
        response = connection.getresponse()
        return response.status, response.read()


def version_of(binary: Path) -> str:
    return run(binary, "--version").split()[1]


class Cluster(ExitStack):
    """Its processes end with its `with` block."""

    def __init__(self, home: Path, binary: Path) -> None:
        super().__init__()
        self.home = home
        # The command lines that must work with the nodes. The first also runs further sidecars and `connect`.
        self.command_lines = [binary]
        self.program = home / "pontoon"
        self.data = home / "data"
        # The content of the ready file.
        self.info: dict[str, Any] = {}
        # The sidecars that `attach` has started, by their worker keys.
        self.sidecars: dict[str, subprocess.Popen[bytes]] = {}
        self.install(binary)

    def install(self, binary: Path) -> None:
        """Replaces the binary that `pontoon dev` and its processes start from."""
        shutil.copy(binary, self.home / "next")
        (self.home / "next").replace(self.program)
        self.installed = binary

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
        self.dev_binary = self.installed
        self.callback(self.discard)
        wait_until("the cluster is ready", lambda: self.dev.poll() is not None or (ready.exists() and ready.stat().st_size))
        assert self.dev.poll() is None, "the cluster did not start"
        self.info = json.loads(ready.read_text())

    def stop(self) -> None:
        self.dev.send_signal(signal.SIGINT)
        self.dev.wait(60)

    def discard(self) -> None:
        """Stops the cluster without the seconds that its processes would drain. Some may have exited already."""
        if self.info and self.dev.poll() is None:
            names = [f"{region['name']}{kind}-1" for kind in ("", "-sidecar", "-worker") for region in self.info["regions"]]
            concurrently(lambda name: attempt(self.dev_binary, "dev", "kill", name, f"--data-dir={self.data}"), names)
        self.stop()

    def node(self, region: int) -> dict[str, str]:
        node: dict[str, str] = self.info["regions"][region]["nodes"][0]
        return node

    def config(self, region: int) -> Path:
        return self.data / "config" / f"{self.node(region)['name']}.toml"

    def control(self, verb: str, *names: str) -> None:
        """Stops, kills or starts processes of `pontoon dev` concurrently. The start of a node waits until it is ready."""
        concurrently(lambda name: run(self.dev_binary, "dev", verb, name, f"--data-dir={self.data}", timeout=STATE_TIMEOUT), names)

    def control_nodes(self, verb: str, regions: Iterable[int] = REGIONS) -> None:
        self.control(verb, *(self.node(region)["name"] for region in regions))

    def restart_node(self, region: int) -> None:
        for verb in ("stop", "start"):
            self.control_nodes(verb, [region])

    def admin_environment(self, region: int) -> dict[str, str]:
        return {**os.environ, "PONTOON_ENDPOINT": "http://" + self.node(region)["admin"], "PONTOON_TOKEN": self.info["admin_token"]}

    def admin(self, *args: str, binary: Path | None = None, region: int = 0) -> Any:
        """Runs an admin command, by default with the first command line, and returns its JSON."""
        return json.loads(run(binary or self.command_lines[0], *args, "-o", "json", env=self.admin_environment(region)).strip() or "null")

    def try_admin(self, *args: str, binary: Path | None = None, region: int = 0) -> "subprocess.CompletedProcess[str]":
        """Like `admin`, for a command that may fail."""
        return attempt(binary or self.command_lines[0], *args, "-o", "json", env=self.admin_environment(region))

    def wait_for_format(self, number: int) -> None:
        wait_until(
            f"all nodes have format {number}",
            lambda: all(self.admin("cluster", "show", region=region)["format"] == number for region in REGIONS),
        )

    def attach(self, key: str, binary: Path | None = None) -> "subprocess.Popen[bytes]":
        """Starts a sidecar in front of the first demo worker."""
        nodes = ",".join(self.node(region)["worker"] for region in REGIONS)
        first = self.info["regions"][0]
        options = ["--worker", first["sidecars"][0]["worker"], "--nodes", nodes, "--region", first["name"], "--exit-with-stdin"]
        self.sidecars[key] = self.spawn(binary or self.command_lines[0], "sidecar", *options, PONTOON_WORKER_KEY=key)
        return self.sidecars[key]

    def demo_sidecars(self) -> list[str]:
        return [f"{region['name']}-sidecar-1" for region in self.info["regions"]]

    def kill_sidecars(self) -> None:
        """Kills all sidecars. Their workers keep running."""
        self.control("kill", *self.demo_sidecars())
        for sidecar in self.sidecars.values():
            sidecar.kill()
            sidecar.wait()

    def start_sidecars(self) -> None:
        """Replaces the killed sidecars with those of the installed binary, and waits until only these are ready."""
        self.control("start", *self.demo_sidecars())
        for key in list(self.sidecars):
            self.attach(key, self.installed)
        expected = [version_of(self.installed)] * (len(REGIONS) + len(self.sidecars))

        def ready_versions(region: int) -> list[str]:
            return [worker["sidecar_version"] for worker in self.admin("worker", "list", region=region) if worker["state"] == "ready"]

        wait_until("the new sidecars are ready", lambda: all(ready_versions(region) == expected for region in REGIONS))

    def create_function(self, name: str, *settings: str) -> Function:
        """Creates a function of the demo tenant with one version."""
        tenant = self.info["tenant"]
        function = self.admin("function", "create", name, "--tenant", tenant)["id"]
        version = self.admin("version", "create", "--function", function, *settings)["id"]
        return Function(function, self.admin("key", "create", "--kind", "worker", "--tenant", tenant, "--version", version)["secret"])

    def publish(self, name: str, *settings: str, sidecar: Path | None = None) -> str:
        """Creates a function with one worker, and returns its id."""
        function = self.create_function(name, *settings)
        self.attach(function.worker_key, sidecar)
        return function.id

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
        status, text = fetch(self.node(region)["client"], method, path, key, body)
        assert status == error if error else status // 100 == 2, f"{method} {path}: {status} {text!r}"
        return None if error else json.loads(text)
