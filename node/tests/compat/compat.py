"""compat.py BINARY: checks that this build upgrades the last release live, and opens the data of every release. Start it with `run`.

Each scenario gets its own directory and cluster, and they run one at a time. `released_features.py` has the clusters' content.
"""

import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import released_binaries
import restores
import sidecar_floor
import skipped_release
import upgrades
from released_binaries import LAST, RELEASES, SIDECAR_FLOOR, Release
from released_features import FEATURES, Connect, SavedUsage, Sessions, Usage
from upgraded_cluster import Cluster

LOG_LINES = 60

# The format of 0.8.0.
LAST_LENIENT_FORMAT = 12


class Binaries(NamedTuple):
    released: dict[Release, Path]
    new: Path


# It takes an empty directory, and returns its line of the report.
Scenario = Callable[[Release, Binaries, Path], str]


def upgrade(release: Release, binaries: Binaries, home: Path) -> str:
    """The last release is upgraded live, and an older one is killed. The export of either is then imported."""
    is_live = release == LAST
    with Cluster(home, binaries.released[release]) as cluster:
        features = upgrades.fill(cluster, release, [*FEATURES, Connect, Usage] if is_live else [SavedUsage, *FEATURES])
        export = restores.save_export(cluster) if release.format >= restores.EXPORT_FORMAT else None
        if is_live:
            upgrades.check_live(cluster, features, binaries.new)
            report = f"{len(features)} features survived a rolling upgrade, a rollback, a second upgrade and a restart"
        else:
            sessions = upgrades.check_killed(cluster, release, features, binaries.new)
            report = f"{len(features)} features and {sessions} open sessions survived SIGKILL of all nodes"
    if export:
        restores.check_import(export, home, binaries.new)
        report += ", and its export was imported"
    return report


def backup(release: Release, binaries: Binaries, home: Path) -> str:
    restores.check_backup(home, binaries.released[release], binaries.new)
    return "its backup was restored completely"


def through_last(release: Release, binaries: Binaries, home: Path) -> str:
    # 0.8.0 serves beside any older release, and each later one only beside its predecessor.
    steps = [step for step in RELEASES if step.format > release.format and step.format >= LAST_LENIENT_FORMAT]
    with Cluster(home, binaries.released[release]) as cluster:
        features = upgrades.fill(cluster, release, [*FEATURES, Usage])
        upgrades.check_through_last(cluster, features, {step: binaries.released[step] for step in steps}, binaries.new)
    return f"{len(features)} features survived rolling upgrades through {LAST.version}, and no replica differed"


def skipped(release: Release, binaries: Binaries, home: Path) -> str:
    with Cluster(home, binaries.released[release]) as cluster:
        features = upgrades.fill(cluster, release, [Sessions])
        skipped_release.check(cluster, features, binaries.released[LAST], binaries.new)
    return "a node of this build served only after the other nodes were upgraded"


def sidecar(release: Release, binaries: Binaries, home: Path) -> str:
    with Cluster(home, binaries.new) as cluster:
        cluster.start()
        if release == SIDECAR_FLOOR:
            sidecar_floor.check_served(cluster, binaries.released[release])
            return "its sidecar served sessions and stateless calls, also after a node's restart"
        sidecar_floor.check_rejected(cluster, binaries.released[release])
        return "its sidecar was rejected, and status named its machine"


SCENARIOS: list[tuple[Scenario, list[Release]]] = [
    (upgrade, RELEASES),
    (backup, [release for release in RELEASES if release.format >= restores.BACKUP_FORMAT]),
    (through_last, [RELEASES[0], RELEASES[-2]]),
    (skipped, [RELEASES[-2]]),
    (sidecar, [RELEASES[RELEASES.index(SIDECAR_FLOOR) - 1], SIDECAR_FLOOR]),
]


def check(scenario: Scenario, release: Release, binaries: Binaries) -> None:
    with tempfile.TemporaryDirectory(prefix="compat-") as directory:
        home = Path(directory)
        try:
            print(f"{release.version}: {scenario(release, binaries, home)}", flush=True)
        except Exception as error:
            for log in sorted(home.rglob("*.log")):
                print(f"==> {log.relative_to(home)}", *log.read_text(errors="replace").splitlines()[-LOG_LINES:], sep="\n", flush=True)
            error.add_note(f"compat: the scenario `{scenario.__name__}` FAILED for {release.version}")
            raise


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if LAST.format not in (feature.since for feature in FEATURES):
        sys.exit(f"compat: add a feature of format {LAST.format} to released_features.py")
    files = released_binaries.find()
    with tempfile.TemporaryDirectory(prefix="compat-") as directory:
        unpacked = {release: released_binaries.unpack(release, file, Path(directory)) for release, file in files.items()}
        binaries = Binaries(unpacked, Path(sys.argv[1]).resolve())
        for release in files:
            for scenario, releases in SCENARIOS:
                if release in releases:
                    check(scenario, release, binaries)
    if missing := [release.version for release in RELEASES if release not in files]:
        print(f"compat: NOT CHECKED, since {released_binaries.VARIABLE} has no binaries for them: {', '.join(missing)}")


if __name__ == "__main__":
    main()
