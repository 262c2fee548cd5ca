"""One node on loopback, the processes around it, and its measurements."""

import contextlib
import http.client
import os
import re
import socket
import subprocess
import time
from collections import Counter
from pathlib import Path

from admin_socket import TIMEOUT, Admin, Failure

HOST = "127.0.0.1"
PORTS = ["client", "worker", "peer", "admin", "ops", "plaintext"]


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.communicate(timeout=TIMEOUT)


class Node:
    """Everything is in `directory`. All processes exit when their standard input closes, so none outlives this one."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self.binary = binary
        self.directory = directory
        self.data = directory / "node/data"
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        self._environment = {"HOME": str(directory), "PONTOON_CONTEXTS": str(directory / "contexts.toml")}
        self._children: list[subprocess.Popen[bytes]] = []
        flags = [f"--{name}-port={port}" for name, port in self.ports.items()]
        init = [str(binary), "init", f"--host={HOST}", f"--dir={directory}/node", *flags]
        subprocess.run(init, env=self._environment, stdout=subprocess.DEVNULL, timeout=TIMEOUT, check=True)
        # At the default level, each call would log a line.
        self.process = self.spawn(["node", f"--config={directory}/node/node.toml", "--set=log.filter=warn"], "node.log")
        self._wait_until_ready()

    def spawn(self, arguments: list[str], log: str, variables: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        command = [str(self.binary), *arguments, "--exit-with-stdin"]
        environment = self._environment | (variables or {})
        with (self.directory / log).open("a") as output:
            child = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output)
        self._children.append(child)
        return child

    def start_sidecar(self, name: str, worker_port: int, key: str) -> subprocess.Popen[bytes]:
        arguments = [
            "sidecar",
            f"--name={name}",
            f"--worker={HOST}:{worker_port}",
            f"--nodes={HOST}:{self.ports['worker']}",
            "--region=default",
            f"--ca-file={self.directory}/node/ca.pem",
            "--spare-tunnels=1",
        ]
        return self.spawn(arguments, "sidecars.log", {"PONTOON_WORKER_KEY": key})

    def stop(self) -> None:
        for child in reversed(self._children):
            if child.poll() is None:
                kill(child)

    def admin(self) -> Admin:
        return Admin(self.data / "admin.sock")

    def connect(self, port: str) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(HOST, self.ports[port], timeout=TIMEOUT)

    def get(self, path: str) -> tuple[int, str]:
        """Requests a path of the ops port."""
        with contextlib.closing(self.connect("ops")) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def _wait_until_ready(self) -> None:
        for _ in range(TIMEOUT * 10):
            with contextlib.suppress(ConnectionError):
                if self.get("/readyz")[0] == 200:
                    return
            if self.process.poll() is not None:
                break
            time.sleep(0.1)
        raise Failure("the node has not become ready")

    def anonymous_memory(self) -> int:
        """In bytes. Unlike the whole RSS, it doesn't depend on which pages of the binary are cached."""
        found = re.search(r"RssAnon:\s*(\d+) kB", Path(f"/proc/{self.process.pid}/status").read_text())
        if not found:
            raise Failure("the node has exited")
        return int(found[1]) * 1024

    def open_files(self) -> int:
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))

    def disk_usage(self) -> int:
        """The allocated size of the data directory, in bytes."""
        size = 0
        for path in self.data.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_blocks * 512
        return size

    def metrics(self) -> tuple[Counter[str], int, int]:
        """The number of series of each metric, the size of the page in bytes, and the number of tasks."""
        status, page = self.get("/metrics")
        tasks = re.findall(r"^pontoon_tasks\S* (\d+)", page, re.MULTILINE)
        if status != 200 or not tasks:
            raise Failure(f"/metrics has status {status}, and {len(tasks)} series of pontoon_tasks")
        return Counter(re.findall(r"^\w+", page, re.MULTILINE)), len(page), sum(map(int, tasks))
