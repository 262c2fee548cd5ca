"""Runs the `workloads` against one node, and fails unless its memory, disk and metrics level off, as `leveling` defines it."""

import argparse
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path

import leveling
from admin_socket import Failure
from leveling import QUANTITIES, Round
from single_node import Node
from workloads import Functions, Llm, Sessions

# The directory takes its third snapshot in round 6.
ROUNDS = range(6, 61)

STEPS_PER_ROUND = 120

# The minimum duration of a step, and the maximum of a round, in seconds.
STEP_SECONDS = 1
ROUND_TIMEOUT = 600

STEPS_PER_SCRAPE = 15


def run_rounds(node: Node, count: int) -> Iterator[Round]:
    admin = node.admin()
    tenant = admin.call("CreateTenant", {1: "churn"}).text(1)
    workloads = [kind(node, tenant) for kind in (Llm, Functions, Sessions)]
    # The log indexes of the snapshots of the catalog and the directory.
    snapshots: list[set[int]] = [set(), set()]
    with ThreadPoolExecutor(len(workloads)) as pool:
        for number in range(count):
            current = Round()
            deadline = time.monotonic() + ROUND_TIMEOUT
            for step in range(number * STEPS_PER_ROUND, (number + 1) * STEPS_PER_ROUND):
                began = time.monotonic()
                if began > deadline:
                    raise Failure(f"a round has taken more than {ROUND_TIMEOUT} s")
                for running in [pool.submit(workload.step, step) for workload in workloads]:
                    running.result()
                sample(node, current, with_metrics=(step + 1) % STEPS_PER_SCRAPE == 0)
                for seen, group in zip(snapshots, admin.call("ListGroups", {}).messages(1), strict=True):
                    seen.add(group.numbers.get(11, 0))
                time.sleep(max(0, began + STEP_SECONDS - time.monotonic()))
            current.counts = sum((workload.counts for workload in workloads), Counter[str]())
            current.snapshots = [len(seen - {0}) for seen in snapshots]
            yield current


def sample(node: Node, current: Round, with_metrics: bool) -> None:
    current.observe(leveling.MEMORY, node.anonymous_memory())
    current.observe(leveling.DISK, node.disk_usage())
    current.observe(leveling.FILES, node.open_files())
    if with_metrics:
        current.series, size, tasks = node.metrics()
        current.observe(leveling.SERIES, current.series.total())
        current.observe(leveling.PAGE, size)
        current.observe(leveling.TASKS, tasks)


def print_row(cells: list[object]) -> None:
    print("".join(f"{cell:>11}" for cell in cells), flush=True)


def run(node: Node, count: int) -> bool:
    print(f"The node begins with {node.anonymous_memory() / leveling.MB:.1f} MB of memory and {node.metrics()[0].total()} series.")
    print_row(["round", "seconds", "snapshots", *(quantity.name for quantity in QUANTITIES)])
    began = time.monotonic()
    rounds = []
    for one in run_rounds(node, count):
        rounds.append(one)
        peaks = [leveling.show(quantity, one.peaks[quantity.name]) for quantity in QUANTITIES]
        print_row([len(rounds), round(time.monotonic() - began), "+".join(map(str, one.snapshots)), *peaks])
    print(", ".join(f"{number} {name}" for name, number in sorted(rounds[-1].counts.items())))
    print(f"From round {leveling.WARM_UP + 1} to round {count}:")
    verdicts = leveling.verdicts(rounds)
    for has_passed, line in verdicts:
        print(f"{'ok' if has_passed else 'FAILED':8}{line}")
    return all(has_passed for has_passed, _ in verdicts)


def main() -> int:
    """Returns 1 if a check has failed, and 2 if the run has."""
    parser = argparse.ArgumentParser(prog="chaos/churn/run", description=__doc__)
    parser.add_argument("pontoon", type=Path, help="the binary")
    parser.add_argument("--rounds", type=int, default=6, metavar="N", choices=ROUNDS, help="each takes two minutes [default: 6]")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="churn-") as directory:
        node = None
        try:
            node = Node(arguments.pontoon.resolve(), Path(directory))
            return 0 if run(node, arguments.rounds) else 1
        except (Failure, OSError, HTTPException, subprocess.SubprocessError) as error:
            print(f"churn: {error!r}", file=sys.stderr)
            for log in Path(directory).glob("*.log"):
                print(f"{log.name}:", *log.read_text().splitlines()[-10:], sep="\n", file=sys.stderr)
            return 2
        finally:
            if node:
                node.stop()


if __name__ == "__main__":
    sys.exit(main())
