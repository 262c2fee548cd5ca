"""Checks the recipe in which the webhook starts a stopped worker, and a drain precedes its stop."""

import subprocess
import time
from pathlib import Path

from deployment import API, WORKERS, Deployment, require, shell, wait_until
from page import Section

TITLE = "Start on demand"

# The machine is a process group. Its stop is a power cut, so only the drain protects calls.
START = f"[ -e machine ] || {{ setsid ip netns exec {WORKERS[0]} sh boot >>{WORKERS[0]}.log 2>&1 & echo $! >machine; }}"
STOP = "pontoon worker list >>stops; kill -KILL -$(cat machine); rm machine"

# More than the scaler takes for a poll and a drain, in seconds.
POLL_SECONDS = 10


def run(deployment: Deployment, section: Section) -> None:
    deployment.operate(section.blocks["Operator"])
    Path("boot").write_text(section.blocks["Each worker"])
    Path("scaler.py").write_text(section.blocks["scaler.py"])
    Path("hello").write_text("hello")
    environment = {**deployment.base, **deployment.keys, "START": START, "STOP": STOP, "IDLE": "3"}
    with Path("scaler.log").open("w") as log:
        subprocess.Popen(["python", "scaler.py"], env=environment, stdout=log, stderr=log)
    for _ in range(2):
        body = shell(f'curl -fsS --cacert {deployment.ca_file} --oauth2-bearer "$API_KEY" https://{API}/hello', environment)
        require(body == "hello", f"the worker responded {body!r}")
        wait_until("the machine is stopped", lambda: not Path("machine").exists())
    time.sleep(POLL_SECONDS)
    stops = Path("stops").read_text()
    # The stopped worker is still listed. A drain of that one would stop a machine that is starting again.
    require(stops.count("STATE") == 2, f"the machine was started twice, and stopped more often:\n{stops}")
    require("draining" in stops and "ready" not in stops, f"a worker was stopped without a drain:\n{stops}")
