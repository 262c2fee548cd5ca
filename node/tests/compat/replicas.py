"""Checks that the replicas of a cluster agree."""

from collections import defaultdict

from upgraded_cluster import REGIONS, Cluster, concurrently, wait_until


def assert_same_hashes(cluster: Cluster) -> None:
    """Compares each group at an index that all nodes report. A difference at any index fails immediately."""
    # By group, generation and applied index, then by region. Groups keep committing ticks, so they may match in different polls.
    hashes: dict[tuple[str, int, int], dict[int, str]] = defaultdict(dict)
    groups = {"catalog", *(region["name"] for region in cluster.info["regions"])}

    def all_compared() -> bool:
        for region, rows in enumerate(concurrently(lambda region: cluster.admin("group", "hash", region=region), REGIONS)):
            for row in rows:
                assert row["state_hash"], f"a group has no hash: {row}"
                position = (row["name"], row["generation"], row["applied"])
                hashes[position][region] = row["state_hash"]
                assert len(set(hashes[position].values())) == 1, f"the replicas differ at {position}: {hashes[position]}"
        return groups <= {name for (name, _, _), replicas in hashes.items() if len(replicas) == len(REGIONS)}

    wait_until("all replicas of each group have reported the same index", all_compared)


def assert_agreement(cluster: Cluster) -> None:
    """Also checks health, which fails if the checksums of the logs differ (O-DIV-1)."""
    assert_same_hashes(cluster)
    # A restarted cluster is unhealthy until its nodes and sidecars have reconnected. A replica that differs stays unhealthy.
    wait_until("the cluster is healthy", lambda: cluster.try_admin("cluster", "health").returncode == 0)
    for binary in cluster.command_lines:
        health = cluster.admin("cluster", "health", binary=binary)
        assert health["healthy"] and "verdict" in health, f"the cluster is unhealthy: {health}"
