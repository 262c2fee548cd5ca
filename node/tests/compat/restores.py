"""Checks that this build restores the backup of a release, and imports its export, each into a new server."""

import json
import os
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from released_features import assert_kept
from upgraded_cluster import Cluster, fetch, run, wait_until

EXPORT_FORMAT = 6
BACKUP_FORMAT = 8
LISTS = (("tenant", "list"), ("tenant", "trusts"), ("function", "list"), ("version", "list"), ("key", "list"))


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Server:
    """A single server of `pontoon init`, with its own command line and context."""

    def __init__(self, binary: Path, home: Path, name: str, ports: dict[str, int]) -> None:
        self.binary = binary
        self.home = home
        self.name = name
        self.ports = ports
        self.environment = {"HOME": str(home), "XDG_CONFIG_HOME": str(home / f"{name}-context"), "PATH": os.environ["PATH"]}

    def run(self, *args: str) -> str:
        return run(self.binary, *args, env=self.environment, cwd=self.home)

    def admin(self, *args: str) -> Any:
        return json.loads(self.run(*args, "-o", "json"))

    @contextmanager
    def started(self, *options: str) -> Iterator["Server"]:
        """Without options, it starts a new cluster."""
        setup = options or ("--host", "localhost", *(f"--{name}-port={port}" for name, port in self.ports.items()))
        pid = int(re.findall(r"as process (\d+)", self.run("init", "--start", "--dir", self.name, *setup))[0])
        try:
            yield self
        finally:
            os.kill(pid, signal.SIGKILL)
            wait_until("the server's ports are free", lambda: not any(map(is_listening, self.ports.values())))


def free_ports() -> dict[str, int]:
    with ExitStack() as probes:
        names = ("client", "worker", "peer", "admin", "ops", "plaintext")
        return {name: probes.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}


def check_backup(home: Path, old: Path, new: Path) -> None:
    """The release sets up a server and saves it, and this build restores the same catalog from that file."""
    ports = free_ports()
    with Server(old, home, "saved", ports).started() as server:
        server.run("publish", "llm", "--api", "openai", "--models", "auto", "--slots", "8")
        (home / "before.toml").write_text(server.run("catalog", "show"))
        server.run("backup", "backup")
    with Server(new, home, "restored", ports).started("--restore", "backup") as server:
        plan = server.admin("apply", "-f", "before.toml", "--dry-run", "--prune")
        assert not plan["changes"], f"the restored catalog differs: {plan}"


@dataclass(frozen=True)
class Export:
    """An export of a release, with that release's lists of its records."""

    file: Path
    lists: dict[tuple[str, str], Any]
    client_key: str


def save_export(cluster: Cluster) -> Export:
    file = cluster.home / "export.json"
    cluster.admin("cluster", "export", str(file))
    return Export(file, {command: cluster.admin(*command) for command in LISTS}, cluster.info["api_key"])


def identity(row: dict[str, Any]) -> str:
    """A trust has no id, but each tenant has only one trust here."""
    return str(row.get("id") or row["tenant_id"])


def after_import(row: dict[str, Any]) -> dict[str, Any]:
    """The importer becomes the creator of keys, and dates those without a time. The server has only one region."""
    expected = {name: value for name, value in row.items() if name != "created_by" and (name, value) != ("created_unix", 0)}
    if expected.get("regions"):
        expected["regions"] = ["default"]
    return expected


def check_import(export: Export, home: Path, new: Path) -> None:
    """A new server imports the export. It then lists all its records, and accepts its client key."""
    with Server(new, home, "imported", free_ports()).started() as server:
        server.run("cluster", "import", str(export.file), "--region", "us-east=default")
        for command, rows in export.lists.items():
            imported = {identity(row): row for row in server.admin(*command)}
            for row in rows:
                assert_kept(after_import(row), imported.get(identity(row)), " ".join(command))
        address = f"127.0.0.1:{server.ports['plaintext']}"
        statuses = [fetch(address, "GET", "/v1/models", key)[0] for key in (export.client_key, export.client_key[::-1])]
        assert statuses == [200, 401], f"the imported key and a wrong one got {statuses}"
