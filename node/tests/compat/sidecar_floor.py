"""Checks the sidecar floor of `releases.toml`: this build serves that release's sidecar, and rejects the one before it."""

import re
import socket
from pathlib import Path

from released_binaries import SIDECAR_FLOOR
from upgraded_cluster import (
    COMMAND_TIMEOUT,
    REGIONS,
    Cluster,
    run,
    version_of,
    wait_until,
)


def check_served(cluster: Cluster, sidecar: Path) -> None:
    """Sessions and stateless calls work through every node, also after a restart of the node in the sidecar's region."""
    stateful = cluster.publish("floor-sessions", "--slots", "8", sidecar=sidecar)
    stateless = cluster.publish("floor-calls", "--stateless", "--slots", "2", sidecar=sidecar)
    totals: dict[str, int] = {}

    def open_resume_and_call() -> None:
        for region in REGIONS:
            first = 100 * (len(totals) + 1)
            opened = cluster.add(region, first, function=stateful)
            assert opened.total == first, f"a new session began with the sum {opened.total - first}"
            totals[opened.request_id] = first
        for region in REGIONS:
            for session, before in totals.items():
                totals[session] = cluster.add(region, 1, function=stateful, request_id=session).total
                assert totals[session] == before + 1, f"the sum of {session} is {totals[session]}, not {before + 1}"
            # More calls than slots, so each slot must be released.
            for x in range(1, 4):
                assert cluster.add(region, x, function=stateless).total == x, "a stateless call has a wrong result"

    open_resume_and_call()
    cluster.restart_node(0)
    open_resume_and_call()
    versions = [row["sidecar_version"] for row in cluster.admin("worker", "list") if row["function_id"] in (stateful, stateless)]
    assert versions == [version_of(sidecar)] * 2, f"the workers have the sidecars {versions}"


def is_reported(cluster: Cluster) -> bool:
    """Whether the default output of `status` has a line about a rejection on this machine."""
    host = re.compile(rf"\b{re.escape(socket.gethostname())}\b")
    lines = run(cluster.command_lines[0], "status", env=cluster.admin_environment(0)).splitlines()
    return any("rejected" in line and host.search(line) for line in lines)


def check_rejected(cluster: Cluster, sidecar: Path) -> None:
    """The sidecar exits with both versions and the remedy, and `status` names its machine."""
    assert not is_reported(cluster), "status reports a rejection before there is one"
    function = cluster.create_function("forgotten")
    assert cluster.attach(function.worker_key, sidecar).wait(COMMAND_TIMEOUT) != 0, "the rejected sidecar exited with 0"
    message = (cluster.home / "sidecar.log").read_text().splitlines()[-1]
    for part in (version_of(sidecar), SIDECAR_FLOOR.version, "install a newer pontoon"):
        assert part in message.lower(), f"the sidecar's last line lacks {part!r}: {message}"
    wait_until("status names the sidecar's machine", lambda: is_reported(cluster))
    assert function.id not in (row["function_id"] for row in cluster.admin("worker", "list")), "the rejected sidecar is listed"
