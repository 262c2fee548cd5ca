"""Checks a node of this build in a running cluster that has skipped the last release. It serves only once the format has risen."""

import json
from pathlib import Path

import grpc  # type: ignore[import-untyped]
from released_features import Feature
from replicas import assert_agreement
from upgraded_cluster import REGIONS, Cluster, attempt, fetch, wait_until

# The regions of the nodes that get this build too early, the last release, and this build in the end.
EARLY, SECOND, THIRD = REGIONS


def is_ready(cluster: Cluster) -> bool:
    return fetch(cluster.node(EARLY)["ops"], "GET", "/readyz")[0] == 200


def probe_as_sidecar(cluster: Cluster, new: Path) -> int:
    """Returns the exit code of `sidecar --check` for the early node, with a valid key."""
    region = cluster.info["regions"][EARLY]
    options = ["--worker", region["sidecars"][0]["worker"], "--nodes", cluster.node(EARLY)["worker"], "--region", region["name"]]
    return attempt(new, "sidecar", "--check", *options, "--worker-key-file", str(cluster.data / "secrets/worker-key")).returncode


def wait_until_named(cluster: Cluster, new: Path, outdated: set[int]) -> None:
    """Waits until health and the log of the early node tell the operator to upgrade or remove exactly these members."""
    expected = {cluster.node(region)["name"] for region in outdated}

    def names_them(text: str) -> bool:
        named = {name for region in (SECOND, THIRD) if (name := cluster.node(region)["name"]) in text}
        return named == expected and "with this release" in text and "remove" in text.lower()

    def health_names_them() -> bool:
        health = cluster.try_admin("cluster", "health", binary=new, region=EARLY)
        return health.returncode == 75 and any(names_them(json.dumps(problem)) for problem in json.loads(health.stdout)["problems"])

    wait_until(f"health names {expected}", health_names_them)
    wait_until(f"the log names {expected}", lambda: any(map(names_them, (cluster.home / "node.log").read_text().splitlines())))


def assert_not_serving(cluster: Cluster, new: Path, stored_format: int) -> None:
    assert not is_ready(cluster), "the node is ready"
    assert cluster.admin("cluster", "show", binary=new, region=EARLY)["format"] == stored_format

    groups = [row["name"] for row in cluster.admin("group", "list", binary=new, region=EARLY)]
    assert groups == ["catalog"], f"the node runs the groups {groups}"

    try:
        response = cluster.add(EARLY, 1)
    except grpc.RpcError as error:
        assert error.code() == grpc.StatusCode.UNAVAILABLE, f"a client can't retry elsewhere after {error}"
    else:
        raise AssertionError(f"the node served a client: {response}")
    assert (code := probe_as_sidecar(cluster, new)) == 69, f"a sidecar's check exited with {code} instead of 69, for unavailable"

    write = cluster.try_admin("tenant", "create", "too-early", binary=new, region=EARLY)
    assert write.returncode != 0 and "format" in write.stderr, f"a write was not rejected for the format: {write}"
    assert "too-early" not in (row["name"] for row in cluster.admin("tenant", "list", region=SECOND)), "the rejected write was applied"


def check(cluster: Cluster, features: list[Feature], last: Path, new: Path) -> None:
    stored_format = cluster.admin("cluster", "show")["format"]
    cluster.control_nodes("stop", [EARLY])
    # `pontoon dev start` would wait until it is ready.
    cluster.spawn(new, "node", "--config", str(cluster.config(EARLY)), "--exit-with-stdin")
    wait_until_named(cluster, new, {SECOND, THIRD})
    assert_not_serving(cluster, new, stored_format)
    assert cluster.add(SECOND, 1).total == 1, "the other nodes don't serve"

    cluster.install(last)
    cluster.restart_node(SECOND)
    wait_until_named(cluster, new, {THIRD})
    assert not is_ready(cluster), "the node is ready while one member is outdated"

    cluster.install(new)
    cluster.restart_node(THIRD)
    cluster.command_lines = [new]
    wait_until("the node is ready without a restart", lambda: is_ready(cluster))
    assert probe_as_sidecar(cluster, new) == 0, "the ready node rejects sidecars"
    for feature in features:
        feature.after_node(EARLY)
    cluster.admin("tenant", "create", "in-time", region=EARLY)
    # Only the node of the last release accepts the old sidecars.
    cluster.kill_sidecars()
    cluster.start_sidecars()
    assert_agreement(cluster)
