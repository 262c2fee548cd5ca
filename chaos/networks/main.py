"""Tests sessions and streams on bad networks, with real packets. Needs root. docs/internals/chaos.md describes it."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from lab import Lab
from rows import ROWS

# Several times what the longest row takes, in seconds.
ROW_TIMEOUT = 400
PROGRAMS = ["unshare", "ip", "nft", "conntrack", "haproxy", "tinyproxy"]


def run_inside(binary: str, name: str) -> bool:
    """Runs a row as the first process of new namespaces."""
    row = ROWS[name]
    passed = True
    for result in row.run(Lab(binary, row.nodes, row.line)):
        print(f"  {'ok' if result.passed else 'FAILED':8}{result.subject:22}{result.text}", flush=True)
        passed &= result.passed
    return passed


def run_isolated(binary: str, name: str) -> bool:
    """Runs a row in namespaces of its own, and prints its results. Keeps the logs of a failure."""
    directory, started = tempfile.mkdtemp(prefix=f"pontoon-{name}-"), time.monotonic()
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    command = [*unshare, sys.executable, str(Path(__file__).resolve()), "--inside", "--pontoon", binary, name]
    # Proxies and options in the caller's environment must not reach the processes.
    environment = {"PATH": os.environ["PATH"], "PYTHONDONTWRITEBYTECODE": "1"}
    output = Path(directory, "results.log")
    with output.open("w") as log:
        try:
            code = subprocess.call(command, cwd=directory, env=environment, stdout=log, stderr=log, timeout=ROW_TIMEOUT)
        except subprocess.TimeoutExpired:
            code = 1
            print(f"  FAILED  no result within {ROW_TIMEOUT} s", file=log)
    logs = f", logs in {directory}" if code else ""
    print(f"{name} ({time.monotonic() - started:.0f} s{logs})\n{output.read_text()}", end="", flush=True)
    if code == 0:
        shutil.rmtree(directory)
    return code == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"rows or their prefixes [all]: {', '.join(ROWS)}")
    parser.add_argument("--pontoon", default="target/release/pontoon", help="the binary under test [%(default)s]")
    parser.add_argument("--jobs", type=int, default=4, help="the number of concurrent rows [%(default)s]")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    binary = os.path.abspath(options.pontoon)
    if options.inside:
        if os.getpid() != 1:
            parser.error("--inside needs new namespaces")
        # gRPC's threads would delay a normal exit.
        os._exit(0 if run_inside(binary, options.rows[0]) else 1)

    if unknown := [prefix for prefix in options.rows if not any(name.startswith(prefix) for name in ROWS)]:
        parser.error(f"there is no row {unknown[0]}; choose from: {', '.join(ROWS)}")
    if missing := [program for program in [binary, *PROGRAMS] if not shutil.which(program)]:
        parser.error(f"install or build: {', '.join(missing)}")
    if os.geteuid() != 0:
        parser.error("network namespaces need root")
    if options.jobs < 1:
        parser.error("--jobs must be 1 or more")
    names = [name for name in ROWS if name.startswith(tuple(options.rows or [""]))]
    failed: list[str] = []
    for is_exclusive, jobs in [(False, options.jobs), (True, 1)]:
        group = [name for name in names if ROWS[name].is_exclusive == is_exclusive]
        with ThreadPoolExecutor(jobs) as pool:
            passed = pool.map(partial(run_isolated, binary), group)
            failed += [name for name, has_passed in zip(group, passed, strict=True) if not has_passed]
    print(f"{len(names) - len(failed)} of {len(names)} rows passed" + (f"; FAILED: {' '.join(failed)}" if failed else ""))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
