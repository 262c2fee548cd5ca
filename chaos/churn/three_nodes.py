"""Three nodes on loopback, the processes around them, and their measurements."""

import contextlib
import http.client
import os
import re
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from admin_socket import TIMEOUT, Admin, Failure

HOST = "127.0.0.1"
NODES = {"node-1": HOST, "node-2": "127.0.0.2", "node-3": "127.0.0.3"}
PORTS = ["client", "worker", "peer", "admin", "ops", "plaintext"]

# By default, jemalloc keeps freed pages for 10 s, so a round's peak would depend on the machine's speed.
ALLOCATOR = {"_RJEM_MALLOC_CONF": "dirty_decay_ms:0,muzzy_decay_ms:0"}


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.communicate(timeout=TIMEOUT)


def environment(directory: Path) -> dict[str, str]:
    return {"HOME": str(directory), "PONTOON_CONTEXTS": str(directory / "contexts.toml")}


class Node:
    """Everything is in `directory`. All processes exit when their standard input closes, so none outlives this one."""

    def __init__(self, binary: Path, directory: Path, ports: dict[str, int]) -> None:
        self.binary = binary
        self.directory = directory
        self.name = directory.name
        self.host = NODES[self.name]
        self.data = directory / "data"
        self.ports = ports
        self._children: list[subprocess.Popen[bytes]] = []
        # `init` assumes that each node has its own machine.
        config = directory / "node.toml"
        config.write_text(config.read_text().replace("/etc/pontoon", str(directory)))
        settings = [f"data_dir={self.data}", f"listen.client={self.host}:{ports['plaintext']}"]
        # With the defaults, each call would log a line, and a busy machine would cause elections.
        settings += ["log.filter=warn", "cluster.timing=wan"]
        self.process = self.spawn(["node", f"--config={config}", *(f"--set={setting}" for setting in settings)], "node.log", ALLOCATOR)

    def spawn(self, arguments: list[str], log: str, variables: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        command = [str(self.binary), *arguments, "--exit-with-stdin"]
        variables = environment(self.directory) | (variables or {})
        with (self.directory / log).open("a") as output:
            child = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=output, stderr=output)
        self._children.append(child)
        return child

    def start_sidecar(self, name: str, worker_port: int, key: str) -> subprocess.Popen[bytes]:
        arguments = [
            "sidecar",
            f"--name={name}",
            f"--worker={HOST}:{worker_port}",
            f"--nodes={self.host}:{self.ports['worker']}",
            "--region=default",
            f"--ca-file={self.directory}/ca.pem",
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
        return http.client.HTTPConnection(self.host, self.ports[port], timeout=TIMEOUT)

    def get(self, path: str) -> tuple[int, str]:
        """Requests a path of the ops port."""
        with contextlib.closing(self.connect("ops")) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def wait_until_ready(self) -> None:
        for _ in range(TIMEOUT * 10):
            with contextlib.suppress(ConnectionError):
                if self.get("/readyz")[0] == 200:
                    return
            if self.process.poll() is not None:
                break
            time.sleep(0.1)
        raise Failure(f"{self.name} has not become ready")

    def anonymous_memory(self) -> int:
        """In bytes. Unlike the whole RSS, it doesn't depend on which pages of the binary are cached."""
        found = re.search(r"RssAnon:\s*(\d+) kB", Path(f"/proc/{self.process.pid}/status").read_text())
        if not found:
            raise Failure(f"{self.name} has exited")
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


@contextlib.contextmanager
def start_cluster(binary: Path, directory: Path) -> Iterator[list[Node]]:
    """Yields the nodes once they are ready, and then stops them with their sidecars."""
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    flags = [f"--host={host}" for host in NODES.values()] + [f"--{name}-port={port}" for name, port in ports.items()]
    init = [str(binary), "init", f"--dir={directory}", *flags]
    subprocess.run(init, env=environment(directory), stdout=subprocess.DEVNULL, timeout=TIMEOUT, check=True)
    with contextlib.ExitStack() as stack:
        nodes = []
        for name in NODES:
            nodes.append(Node(binary, directory / name, ports))
            stack.callback(nodes[-1].stop)
        for node in nodes:
            node.wait_until_ready()
        yield nodes
