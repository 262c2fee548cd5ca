"""Decides whether a node's use of resources has leveled off. Pure.

A round spans about one snapshot interval of the catalog, and half of one of the directory. Logs grow until each snapshot, so rounds are
compared by their peaks. The first `WARM_UP` rounds fill the tables that have a size limit. After them, the peak of the last round may
exceed that of the first by at most a quantity's `noise`, plus the cost of the records that the node keeps by design:

* Keys are never deleted, even after they are revoked and their function is deleted. They have no limit.
* The directory remembers a lost worker for ten minutes, and the history has the last 10,000 control streams.
* The history has the last 100,000 sessions, for an hour.
* A version keeps two series for six hours after its last call, even if it is deleted. At most 10,000 versions do.

A stateless version keeps a task for five minutes after its last call. Their number depends on the machine's speed, so the samples leave
them out. One that stays longer counts.

The noise doesn't grow with the number of rounds, so a longer run finds smaller leaks.
"""

from collections import Counter
from dataclasses import dataclass, field

WARM_UP = 3

# The number of snapshots that each group must take.
SNAPSHOTS_MIN = 3

MB = 1_000_000


@dataclass(frozen=True)
class Quantity:
    name: str
    # The divisor for printing.
    unit: int
    noise: int
    # The permitted growth for each new record, by the name of its count.
    costs: dict[str, int] = field(default_factory=dict)


MEMORY = Quantity("memory MB", MB, 8 * MB, {"keys": 600, "workers": 400, "sessions": 800})
# Both logs share sled's file, which grows by about 20 MB after the warm-up. Without purging, it would grow by 30 MB in each round.
DISK = Quantity("disk MB", MB, 32 * MB, {"keys": 400})
SERIES = Quantity("series", 1, 20, {"functions": 2})
PAGE = Quantity("metrics MB", MB, 20_000, {"functions": 400})
TASKS = Quantity("tasks", 1, 30)
FILES = Quantity("files", 1, 30)
QUANTITIES = [MEMORY, DISK, SERIES, PAGE, TASKS, FILES]


@dataclass
class Round:
    peaks: dict[str, int] = field(default_factory=dict)
    # The rest is as of the end of the round.
    counts: Counter[str] = field(default_factory=Counter)
    series: Counter[str] = field(default_factory=Counter)
    snapshots: list[int] = field(default_factory=list)

    def observe(self, quantity: Quantity, value: int) -> None:
        self.peaks[quantity.name] = max(self.peaks.get(quantity.name, 0), value)


def show(quantity: Quantity, value: int) -> str:
    return str(value) if quantity.unit == 1 else f"{value / quantity.unit:.2f}"


def verdicts(rounds: list[Round]) -> list[tuple[bool, str]]:
    """Whether each check of one node has passed, and its line of the report."""
    first = rounds[WARM_UP]
    last = rounds[-1]
    found = []
    for quantity in QUANTITIES:
        growth = last.peaks[quantity.name] - first.peaks[quantity.name]
        by_design = sum(cost * (last.counts[name] - first.counts[name]) for name, cost in quantity.costs.items())
        line = f"{quantity.name} grew by {show(quantity, growth)}; allowed are {show(quantity, by_design)} by design"
        line += f" and {show(quantity, quantity.noise)} of noise"
        if quantity is SERIES:
            line += "".join(f"\n        {name} +{more}" for name, more in (last.series - first.series).most_common(5))
        found.append((growth <= by_design + quantity.noise, line))
    # A run that has exercised too little would level off too.
    found.append((min(last.snapshots) >= SNAPSHOTS_MIN, f"the groups took {last.snapshots} snapshots; each needs {SNAPSHOTS_MIN}"))
    return found


def calls_verdict(counts: Counter[str]) -> tuple[bool, str]:
    served = counts["served calls"]
    calls = served + counts["unserved calls"]
    return served >= 0.9 * calls > 0, f"workers served {served} of {calls} LLM calls; they must serve 90 %"
