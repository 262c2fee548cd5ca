"""The ways from a release to this build: live from the last release, and from an older one with all nodes down or through the last."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from released_binaries import LAST, SIDECAR_FLOOR, Release
from released_features import Feature, Sessions, assert_kept
from replicas import assert_agreement, assert_same_hashes
from upgraded_cluster import REGIONS, Cluster, wait_until

# Earlier formats are raised without `cluster finish-upgrade`.
FINISHED_BY_COMMAND_FORMAT = 13


def fill(cluster: Cluster, release: Release, kinds: Iterable[type[Feature]]) -> list[Feature]:
    """Starts a cluster of the release, and creates those features that it has."""
    cluster.start()
    # 0.1.0 reports that it is ready before it has raised its format.
    cluster.wait_for_format(release.format)
    features = [kind(cluster) for kind in kinds if kind.since <= release.format]
    for feature in features:
        feature.create()
    for feature in features:
        feature.before_upgrade()
    return features


def finish_upgrade(cluster: Cluster, new: Path) -> None:
    """Checks that the upgraded cluster keeps the last release's format, and then raises it."""
    cluster.wait_for_format(LAST.format)
    wait_until("the upgrade waits", lambda: cluster.admin("cluster", "show", binary=new)["upgrade_waits"])
    cluster.wait_for_format(cluster.admin("cluster", "finish-upgrade", binary=new)["format_supported"])


def roll(cluster: Cluster, features: list[Feature], binary: Path) -> None:
    """Restarts the nodes with a binary, one at a time, while the features are used. Compares the replicas after each."""
    cluster.install(binary)
    for region in REGIONS:
        cluster.restart_node(region)
        for feature in features:
            feature.after_node(region)
        assert_same_hashes(cluster)


def roll_from_last(cluster: Cluster, features: list[Feature], new: Path) -> None:
    cluster.command_lines.append(new)
    roll(cluster, features, new)
    finish_upgrade(cluster, new)
    for feature in features:
        feature.after_node(0)
        feature.after_upgrade()
    assert_same_hashes(cluster)


def assert_patches_withheld(cluster: Cluster, new: Path) -> None:
    """This build's command line sends no patch to a node of the last release, which has other defaults (O-SET-4)."""
    tenant, function = cluster.info["tenant"], cluster.info["function_id"]
    before = cluster.admin("audit", "list")
    for command in (
        ["publish", "early", "--tenant", tenant],
        ["version", "create", "--function", function],
        ["key", "create", "--kind", "client", "--tenant", tenant],
        ["tenant", "trust", tenant, "--account", "early"],
    ):
        done = cluster.try_admin(*command, binary=new)
        assert done.returncode != 0 and "older than this command line" in done.stderr, f"{command} was not withheld: {done}"
    assert cluster.admin("audit", "list") == before, "a withheld command has changed the catalog"


def upgrade_and_roll_back(cluster: Cluster, features: list[Feature], new: Path) -> None:
    """The last release must start on what this build has written with default settings."""
    last = cluster.installed
    assert_patches_withheld(cluster, new)
    roll(cluster, features, new)
    function = cluster.admin("function", "create", "interim", "--tenant", cluster.info["tenant"], binary=new)["id"]
    version = cluster.admin("version", "create", "--function", function, "--slots", "3", binary=new)
    tenant = cluster.admin("tenant", "list")[0]
    limit = ["tenant", "limit", tenant["name"]]
    cluster.admin(*limit, "--sessions", "1234", binary=new)
    roll(cluster, features, last)
    assert cluster.admin(*limit)["limit"]["sessions_max"] == 1234, "the rollback has lost a write"
    assert_kept(cluster.admin("version", "list", "--function", function), [version], "version")
    cluster.admin("version", "delete", version["id"])
    cluster.admin("function", "delete", function)
    cluster.admin(*limit, "--sessions", str((tenant["limit"] or {}).get("sessions_max") or "none"))


def check_stored(cluster: Cluster, features: list[Feature]) -> None:
    for feature in features:
        feature.after_restart()
    assert_agreement(cluster)


def check_live(cluster: Cluster, features: list[Feature], new: Path) -> None:
    """The last release's command line, sidecars and `connect` keep working during an upgrade, its rollback, and a second upgrade.

    Then the whole cluster restarts.
    """
    upgrade_and_roll_back(cluster, features, new)
    roll_from_last(cluster, features, new)
    cluster.stop()
    cluster.start()
    check_stored(cluster, features)


def assert_still_open(cluster: Cluster, session: dict[str, Any]) -> None:
    """Checks that the directory has a session with its owner and slot. Without its sidecar it doesn't expire (K-ATT-6b, K-ATT-9)."""
    shown = cluster.admin("session", "show", session["request_id"])
    assert shown["state"] in ("bound", "held", "dormant"), f"the session {session} became {shown}"
    assert_kept({name: session[name] for name in session.keys() - {"state", "entered_at"}}, shown, "session")


def check_killed(cluster: Cluster, release: Release, features: list[Feature], new: Path) -> int:
    """All nodes are killed with open sessions, and this build opens their data directories. Returns the number of sessions.

    Sidecars that this build supports keep running, so their sessions must keep their state. Older ones are replaced.
    """
    keeps_sidecars = release.format >= SIDECAR_FLOOR.format
    with cluster.channel(0) as connected:
        bound = cluster.add(connected, 1).request_id
        wait_until("the new session is listed", lambda: bound in (row["request_id"] for row in cluster.admin("session", "list")))
        sessions = cluster.admin("session", "list")
        cluster.control_nodes("kill")
    if not keeps_sidecars:
        cluster.kill_sidecars()

    cluster.install(new)
    cluster.command_lines = [new]
    cluster.control_nodes("start")
    finish_upgrade(cluster, new)
    for session in sessions:
        assert_still_open(cluster, session)
    if keeps_sidecars:
        for feature in features:
            feature.after_node(0)
            feature.after_upgrade()
    else:
        cluster.start_sidecars()
    check_stored(cluster, features)
    return len(sessions)


def skip_drain_notice(config: Path) -> None:
    """Adds the setting that `pontoon dev` writes from 0.2.0 on. Without it, a node of those releases takes 8 s to stop."""
    text = config.read_text()
    if "drain_notice_ms" not in text:
        config.write_text(text.replace("[limits]\n", "[limits]\ndrain_notice_ms = 0\n"))


def check_through_last(cluster: Cluster, features: list[Feature], steps: dict[Release, Path], new: Path) -> None:
    """An older cluster rolls through the releases of `steps`, which end with the last one, and from there to this build."""
    in_use = features
    for release, binary in steps.items():
        cluster.install(binary)
        for region in REGIONS:
            skip_drain_notice(cluster.config(region))
            cluster.restart_node(region)
            for feature in in_use:
                feature.after_node(region)
        cluster.command_lines = [binary]
        if release.format >= FINISHED_BY_COMMAND_FORMAT:
            wait_until("the release's upgrade is finished", lambda: cluster.try_admin("cluster", "finish-upgrade").returncode == 0)
        cluster.wait_for_format(release.format)
        cluster.kill_sidecars()
        cluster.start_sidecars()
        assert_same_hashes(cluster)
        # The old sidecars have taken their sessions with them.
        in_use = [Sessions(cluster)]
        in_use[0].create()
    roll_from_last(cluster, in_use, new)
    check_stored(cluster, features)
