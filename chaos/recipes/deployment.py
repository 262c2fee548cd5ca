"""The cluster that docs/guides/recipes.md assumes, and two worker machines. Runs as the first process of new namespaces."""

import hashlib
import json
import os
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from page import Section
from programs import Programs

API = "api.example.com"
DOMAIN = "fn.example.com"
ADDRESS = "10.0.0.1"
WORKERS = ["worker-1", "worker-2"]
CLIENT = "client"

# The operator's variables that workers get. Clients get the other keys.
WORKER_KEYS = ("PONTOON_WORKER_KEY", "MCP_STATE_KEY")

# The timeout of a command, and of a program's start, in seconds.
TIMEOUT = 180

NODE = f"""
name = "node-1"
region = "eu"
data_dir = "data"

[cluster]
name = "dev"
join_token_file = "join-token"
admin_token_sha256 = "ADMIN_HASH"
members = [{{ name = "node-1", region = "eu", peer = "{ADDRESS}:10085" }}]

[listen]
client_tls = "{ADDRESS}:443"
worker = "{ADDRESS}:10086"
peer = "{ADDRESS}:10085"

[clients]
function_domain = "{DOMAIN}"

[tls]
ca_file = "ca/ca.pem"
cert_file = "node.pem"
key_file = "node.key"
client_cert_file = "node.pem"
client_key_file = "node.key"
"""

# The variables in which OpenSSL, requests, curl, gRPC and Node look for CAs.
CA_VARIABLES = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", "NODE_EXTRA_CA_CERTS"]


class Failure(Exception):
    """A recipe doesn't work."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        require(time.monotonic() < deadline, f"timed out waiting until {what}")
        time.sleep(0.2)


def shell(script: str, environment: dict[str, str], directory: Path = Path()) -> str:
    """Runs a script that must succeed, and returns its standard output."""
    command = ["bash", "-eo", "pipefail", "-c", script]
    result = subprocess.run(command, env=environment, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    require(result.returncode == 0, f"exit code {result.returncode} of:\n{script}\n{result.stdout}{result.stderr[-3000:]}")
    return result.stdout


class Machines:
    """A server with the public name `host`, and the workers' machines. Everything is in the current directory, and ends with this process."""

    def __init__(self, binary: Path, programs: Programs, installations: list[str], host: str) -> None:
        self.programs, self.root = programs, Path.cwd()
        Path("bin").mkdir()
        Path("bin/pontoon").symlink_to(binary)
        self.base = {"PATH": f"{self.root}/bin{os.pathsep}{programs.path(installations)}", "HOME": str(self.root), "PYTHONUNBUFFERED": "1"}
        self._create_network(host)

    def _create_network(self, host: str) -> None:
        Path("hosts").write_text(f"127.0.0.1 localhost\n{ADDRESS} {host}\n")
        script = f"mount --bind hosts /etc/hosts; mount -t tmpfs tmpfs /run; ip link set lo up; ip addr add {ADDRESS} dev lo\n"
        for number, name in enumerate(WORKERS, 1):
            script += f"""
                ip netns add {name}
                ip link add {name} up type veth peer name eth0 netns {name}
                ip addr add 10.0.{number}.1/24 dev {name}
                ip -n {name} link set lo up
                ip -n {name} link set eth0 up
                ip -n {name} addr add 10.0.{number}.2/24 dev eth0
                ip -n {name} route add {ADDRESS} via 10.0.{number}.1
            """
        shell(script, self.base)

    def create_home(self, name: str, files: dict[str, str]) -> Path:
        """Creates the directory of a worker or of the clients, unless it exists."""
        directory = self.root / name
        if not directory.exists():
            directory.mkdir()
            (directory / "node_modules").symlink_to(self.programs.node_modules)
            (directory / self.programs.gguf.name).symlink_to(self.programs.gguf)
            for file, text in files.items():
                (directory / file).write_text(text)
        return directory

    def start(self, machine: str, script: str, variables: dict[str, str], files: dict[str, str]) -> subprocess.Popen[bytes]:
        """Starts a script on a worker's machine. Its output goes to that machine's log."""
        directory = self.create_home(machine, files)
        environment = {**self.base, **self._worker_settings(), **variables, "HOME": str(directory), "TMPDIR": str(directory)}
        command = ["ip", "netns", "exec", machine, "bash", "-ec", script]
        with Path(f"{machine}.log").open("a") as log:
            return subprocess.Popen(command, env=environment, cwd=directory, stdout=log, stderr=log)

    def _worker_settings(self) -> dict[str, str]:
        """Adapts the programs to a small machine, to root, and to a network without the internet."""
        Path("jupyter_server_config.json").write_text('{"ServerApp": {"allow_root": true}}')
        return {
            "JUPYTER_CONFIG_PATH": str(self.root),
            "LLAMA_ARG_THREADS": "1",
            "OMP_NUM_THREADS": "1",
            "OLLAMA_MODELS": str(self.programs.ollama_models),
            "OLLAMA_NOPRUNE": "1",
            "GRADIO_ANALYTICS_ENABLED": "False",
            "MARIMO_SERVER_SKIP_UPDATE_CHECK": "1",
            "STREAMLIT_BROWSER_GATHER_USAGE_STATS": "false",
        }


class Deployment(Machines):
    """The machines with a running node."""

    def __init__(self, binary: Path, programs: Programs, installations: list[str]) -> None:
        super().__init__(binary, programs, installations, API)
        self.base["PONTOON_CA_FILE"] = f"{self.root}/ca/ca.pem"
        self.operator = {**self.base, "PONTOON_TOKEN": secrets.token_hex(32), "PONTOON_ENDPOINT": "https://127.0.0.1:10080"}
        # The keys that the operator's commands have created.
        self.keys: dict[str, str] = {}
        self._start_node()

    def _start_node(self) -> None:
        shell(f"pontoon cert ca --out ca; pontoon cert node --ca ca --name node-1 --out . --san {ADDRESS} --san {API} --san '*.{DOMAIN}'", self.base)
        Path("join-token").write_text(secrets.token_hex(32))
        Path("node.toml").write_text(NODE.replace("ADMIN_HASH", hashlib.sha256(self.operator["PONTOON_TOKEN"].encode()).hexdigest()))
        with Path("node.log").open("w") as log:
            node = subprocess.Popen(["pontoon", "node", "--config", "node.toml"], env=self.base, stdout=log, stderr=log)

        def is_healthy() -> bool:
            require(node.poll() is None, f"the node has exited:\n{Path('node.log').read_text()}")
            return subprocess.run(["pontoon", "cluster", "health"], env=self.operator, capture_output=True, check=False).returncode == 0

        wait_until("the node is healthy", is_healthy)

    def rows(self, noun: str) -> list[dict[str, object]]:
        listed: list[dict[str, object]] = json.loads(shell(f"pontoon {noun} list -o json", self.operator))
        return listed

    def operate(self, script: str) -> None:
        """Runs an operator's commands, keeps the variables that end in _KEY, and adds the hosts of new functions."""
        shell(f"set -a\n{script}\nenv >variables", self.operator)
        variables = (line.partition("=") for line in Path("variables").read_text().splitlines())
        self.keys |= {name: value for name, _, value in variables if name.endswith("_KEY")}
        with Path("hosts").open("a") as hosts:
            hosts.writelines(f"{ADDRESS} {row['id']}.{DOMAIN} {row['name']}.{DOMAIN}\n" for row in self.rows("function"))

    def start_workers(self, section: Section) -> None:
        """Runs the workers' block on both machines, and waits until they are ready."""
        expected = len(self.rows("worker")) + len(WORKERS)
        keys = {name: value for name, value in self.keys.items() if name in WORKER_KEYS}
        variables = {**keys, "NODES": f"{ADDRESS}:10086", "REGION": "eu"}
        sidecars = [self.start(name, section.blocks["Each worker"], variables, section.files()) for name in WORKERS]

        def are_ready() -> bool:
            require(all(sidecar.poll() is None for sidecar in sidecars), f"a sidecar has exited:\n{self.worker_logs()[0][-2000:]}")
            return [row["state"] for row in self.rows("worker")] == ["ready"] * expected

        wait_until("the workers are ready", are_ready)

    def worker_logs(self) -> list[str]:
        return [Path(f"{name}.log").read_text(errors="replace") for name in WORKERS]

    def run_client(self, section: Section, label: str) -> str:
        """Runs a client's block, and returns its output."""
        keys = {name: value for name, value in self.keys.items() if name not in WORKER_KEYS}
        environment = {**self.base, **keys, **dict.fromkeys(CA_VARIABLES, self.base["PONTOON_CA_FILE"])}
        runners = {".py": f"python {label}", ".mjs": f"node {label}"}
        script = runners.get(Path(label).suffix, section.blocks[label])
        return shell(script, environment, self.root / CLIENT)
