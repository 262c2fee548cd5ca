"""Finds the binaries of the releases in `released/releases.toml`, or builds the last one. As a program, it only does that."""

import lzma
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
VARIABLE = "PONTOON_RELEASED"


@dataclass(frozen=True)
class Release:
    version: str
    commit: str
    format: int

    @property
    def file_name(self) -> str:
        return f"pontoon-{self.commit}"


LISTING = tomllib.loads((ROOT / "node/tests/released/releases.toml").read_text())
RELEASES = [Release(**row) for row in LISTING["releases"]]
BY_VERSION = {release.version: release for release in RELEASES}
LAST = RELEASES[-1]
SIDECAR_FLOOR = BY_VERSION[LISTING["sidecar_floor"]]


def build(release: Release) -> Path:
    """Builds a release from its commit, unless an earlier run has."""
    directory = (ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "released").resolve()
    binary = directory / release.file_name
    if binary.exists():
        return binary
    archive = subprocess.run(["git", "archive", release.commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit(
            f"compat: cannot read {release.commit}, the commit of {release.version}: get the history with `git fetch --unshallow`, "
            f"or set {VARIABLE} to a directory that has {release.file_name}"
        )
    print(f"compat: building {release.version} from {release.commit} into {directory}", flush=True)
    target = directory / "target"
    # Inside the clone, Cargo would also apply today's .cargo/config.toml.
    with tempfile.TemporaryDirectory() as source:
        subprocess.run(["tar", "-xf", "-"], cwd=source, input=archive.stdout, check=True)
        environment = {**os.environ, "CARGO_TARGET_DIR": str(target), "CARGO_INCREMENTAL": "0", "PONTOON_COMMIT": release.commit}
        subprocess.run(["cargo", "build", "--locked"], cwd=source, env=environment, check=True)
    (target / "debug/pontoon").rename(binary)
    shutil.rmtree(target)
    return binary


def find() -> dict[Release, Path]:
    """The binary of each release to compare, which may be compressed with xz. The last release is always among them."""
    directory = os.environ.get(VARIABLE)
    if not directory:
        return {LAST: build(LAST)}
    candidates = ((release, Path(directory, release.file_name + suffix)) for release in RELEASES for suffix in (".xz", ""))
    found = {release: path.resolve() for release, path in candidates if path.is_file()}
    if LAST not in found:
        sys.exit(f"compat: {directory} lacks {LAST.version}: add it as {LAST.file_name} or {LAST.file_name}.xz, or unset {VARIABLE} to build it")
    return found


def unpack(release: Release, file: Path, directory: Path) -> Path:
    """Copies a binary that `find` has returned into a directory, as an executable."""
    binary = directory / release.file_name
    binary.write_bytes(lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes())
    binary.chmod(0o755)
    return binary


if __name__ == "__main__":
    find()
