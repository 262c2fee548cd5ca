"""Follows the manual's Kubernetes pages from the installation to a recovery. All clients, and one worker, are outside the cluster.

The commands are the manual's, with one addition: the nodes request less CPU, so that five fit on this machine.

The upgrade goes to the same image under another tag, with the same chart. It tests the rollout, not compatibility between releases.
"""

import json
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster import run, wait_until
from manual_steps import (
    INSTALL,
    VERSION,
    Terminal,
    expect,
    section,
    start,
    step,
    succeeds,
)
from one_machine import (
    CTR,
    OUTSIDE,
    assign_balancers,
    get,
    kubectl,
    proxy_rules,
    start_kubernetes,
)

GUIDE = "guides/kubernetes.md"
IMAGE = f"registry.example.com/pontoon:{VERSION}"
NEW_IMAGE = "registry.example.com/pontoon:next"
URL = "https://eu.example.com"


@dataclass(frozen=True)
class Function:
    name: str
    api_key: str

    def command(self, *options: str) -> list[str]:
        call = ["pontoon", "call", f"--endpoint={URL}:443", "--ca-file=ca/ca.pem", f"--function-id={self.name}", *options]
        return [*OUTSIDE, "env", f"API_KEY={self.api_key}", *call]


class Session:
    """A gRPC session of a client outside. Its running sum shows that each call has reached the same worker, once."""

    def __init__(self, function: Function) -> None:
        self.function = function
        self.id = expect(r"^sum 1 .* request id (\S+)", run(None, *function.command()))[1]
        self.sum = 1

    def add(self, times: int, *options: str) -> None:
        output = run(None, "timeout", "60", *self.function.command(f"--request-id={self.id}", f"--times={times}", *options))
        self.sum += times
        expect(rf"^sum {self.sum}\b", output.splitlines()[-1])


@contextmanager
def load(functions: list[Function]) -> Iterator[None]:
    """Keeps two sessions of each function busy, one with unary calls and one with streams. No call may fail, and none is retried."""
    is_done = threading.Event()

    def drive(session: Session, times: int, *options: str) -> int:
        while not is_done.wait(0.2):
            session.add(times, *options)
        session.add(1)
        return session.sum

    with ThreadPoolExecutor(2 * len(functions)) as pool:
        try:
            clients = [pool.submit(drive, Session(function), 20) for function in functions]
            clients += [pool.submit(drive, Session(function), 5, "--stream") for function in functions]
            yield
        finally:
            is_done.set()
    print(f"           {sum(client.result() for client in clients)} calls and messages in {len(clients)} sessions, none failed")


def admin(*arguments: str) -> Any:
    return json.loads(kubectl("exec", "eu-0", "--", "pontoon", *arguments, "--output=json"))


def await_health(nodes: int, workers: int, regions: int = 1) -> None:
    def is_healthy() -> bool:
        health = ["kubectl", "exec", "eu-0", "--", "pontoon", "cluster", "health", "--strict"]
        output = subprocess.run(health, capture_output=True, text=True, check=False)
        Path("/logs/health.log").write_text(output.stdout + output.stderr)
        return output.returncode == 0 and output.stdout.startswith(f"healthy: {nodes} nodes, {regions + 1} groups, {workers} workers")

    wait_until(f"{nodes} nodes and {workers} workers are healthy; see health.log", is_healthy, 180)


def pods(name: str) -> dict[str, str]:
    """The image of each pod's node or sidecar, by the pod's id."""
    items = get("pods", f"--selector=app.kubernetes.io/name={name}")["items"]
    return {pod["metadata"]["uid"]: pod["spec"]["containers"][0]["image"] for pod in items}


def volumes() -> set[str]:
    return {claim["spec"]["volumeName"] for claim in get("pvc")["items"]}


def lose_volumes(*nodes: str) -> None:
    kubectl("delete", "pvc", *(f"data-{node}" for node in nodes), "--wait=false")
    kubectl("delete", "pod", *nodes, "--now")


def install(operator: Terminal) -> None:
    # There is no registry to push to: containerd already has the image.
    _push, commands = section(INSTALL, "Kubernetes")
    output = operator.run(commands.replace("helm install ", "helm install --set resources.requests.cpu=10m "))
    expect(rf"^URL +{URL}$", output)
    assign_balancers()


def first_worker(operator: Terminal) -> Function:
    deploy, call = section(GUIDE, "A first worker")
    expect(r"^sums +serving", operator.run(deploy))
    expect(r"^sum 40\b", Terminal(*OUTSIDE).run(call))
    published = json.loads(Path("sums.json").read_text())
    assert published["url"] == URL, published["url"]
    return Function("sums", published["api_key"])


def outside_worker(operator: Terminal) -> Function:
    output = operator.run(*section(GUIDE, "Workers outside Kubernetes"))
    assign_balancers()
    line = expect(r"^PONTOON_WORKER_TOKEN=.* --worker (\S+)$", output)
    start("outside-worker", *OUTSIDE, "pontoon", "demo-worker", f"--listen={line[1]}")
    start("outside-sidecar", *OUTSIDE, "bash", "-c", line[0])
    await_health(3, 3)
    pod_address = get("pod/eu-0")["status"]["podIP"]
    assert not succeeds(*OUTSIDE, "ip", "route", "get", pod_address), "pods are reachable from outside"
    return Function("remote", expect(r"pnt_c_[\w-]+", output)[0])


def upgrade_nodes(operator: Terminal) -> None:
    workers = pods("sums")
    operator.run(f"OLD={IMAGE} NEW={NEW_IMAGE}\n" + section(GUIDE, "Upgrade")[0])
    await_health(3, 3)
    assert list(pods("pontoon").values()) == [NEW_IMAGE] * 3
    assert pods("sums") == workers, "the upgrade has replaced workers"


def upgrade_sidecars(operator: Terminal) -> None:
    operator.run(section(GUIDE, "Upgrade")[1])
    wait_until("only new workers are left", lambda: list(pods("sums").values()) == [NEW_IMAGE] * 2)
    await_health(3, 3)


def renew(operator: Terminal) -> None:
    operator.run(*section(GUIDE, "Renew the certificate"))
    renewed = run(None, "openssl", "x509", "-in", "tls/node.pem").strip()
    handshake = ["openssl", "s_client", "-connect", "eu.example.com:443"]
    wait_until("clients get the new certificate", lambda: renewed in run(None, *OUTSIDE, *handshake, stdin="\n"), 180)
    await_health(3, 3)


def scale(operator: Terminal) -> None:
    operator.run(*section(GUIDE, "Add nodes"))
    await_health(5, 3)
    operator.run(*section(GUIDE, "Remove nodes"))
    await_health(3, 3)


def restore(operator: Terminal) -> None:
    old_volumes = volumes()
    operator.run("".join(section(GUIDE, "Back up") + section(GUIDE, "Restore")))
    assign_balancers()
    await_health(3, 3)
    assert not old_volumes & volumes(), "the restored cluster has old data"


def recover(operator: Terminal) -> None:
    kubectl("patch", "statefulset/eu", "--patch=spec: {persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}}")
    wait_until("the StatefulSet owns the survivor's volume", lambda: "ownerReferences" in get("pvc/data-eu-0")["metadata"])
    lose_volumes("eu-1", "eu-2")
    health = "kubectl exec eu-0 -- pontoon cluster health 2>&1 || true"
    wait_until("the quorum is lost", lambda: "no quorum" in operator.run(health))
    operator.run("".join(section(GUIDE, "Recover from a lost quorum")))
    await_health(3, 3)


def lose_node(function: Function) -> None:
    """Kills the node that forwards a session's stream, and deletes its volume. Resumes the session before and after its replacement."""
    session = Session(function)
    command = function.command(f"--request-id={session.id}", "--stream", "--x=0", "--times=300")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as stream:
        try:
            assert stream.stdout
            expect(r"^sum 1\b", stream.stdout.readline())
            wait_until("one node reports the call", lambda: sum(node["calls"] for node in admin("node", "list")) == 1)
            (name,) = (node["name"] for node in admin("node", "list") if node["calls"])
            status = get(f"pod/{name}")["status"]
            kubectl("cordon", "sandbox")
            run(None, *CTR, "tasks", "kill", "--signal=KILL", status["containerStatuses"][0]["containerID"].removeprefix("containerd://"))
            lose_volumes(name)
        finally:
            stream.kill()
    wait_until("the balancer has dropped the node", lambda: f"{status['podIP']} " not in proxy_rules())
    session.add(1)
    kubectl("uncordon", "sandbox")
    await_health(3, 3)
    session.add(1)


def own_machine(operator: Terminal) -> None:
    Path("admin-key").write_text(admin("key", "create", "--kind=admin")["secret"])
    forward, context = section(GUIDE, "Work from your own machine")[0].split("\n", 1)
    operator.run(forward)
    expect("^healthy: 3 nodes", operator.run(context + "until pontoon cluster health; do sleep 1; done"))


def add_regions(operator: Terminal, function: Function) -> None:
    session = Session(function)
    (commands,) = section(GUIDE, "Add regions")
    operator.run(commands.replace("helm install ", "helm install --set resources.requests.cpu=10m "))
    await_health(5, len(admin("worker", "list")), regions=3)
    call = f"pontoon call --endpoint=https://localhost --ca-file=/etc/pontoon/tls/ca.crt --function-id={function.name} --request-id={session.id}"
    expect(r"^sum 2\b", kubectl("exec", "-i", "ap-0", "--", *call.split(), "--api-key-file=/dev/stdin", stdin=function.api_key))


def follow_manual() -> None:
    Path("deploy").symlink_to("/source/deploy")
    operator = Terminal()
    with step("install the chart"):
        install(operator)
    with step("a first worker and call"):
        sums = first_worker(operator)
    with step("give the workers all GPUs"):
        operator.run(*section(GUIDE, "GPU workers"))
        await_health(3, 2)
    with step("add a worker outside, under load"), load([sums]):
        functions = [sums, outside_worker(operator)]
    with step("upgrade the nodes, under load"), load(functions):
        upgrade_nodes(operator)
    with step("upgrade the sidecars, without a spare GPU"):
        upgrade_sidecars(operator)
    with step("renew the certificate, under load"), load(functions):
        renew(operator)
    for attempt in ("add and remove two nodes", "repeat that with the same names"):
        with step(f"{attempt}, under load"), load(functions):
            scale(operator)
    for name, repair in (("back up and restore", restore), ("recover from the loss of two volumes", recover)):
        with step(name):
            repair(operator)
            for function in functions:
                Session(function).add(1)
    with step("use the admin port"):
        own_machine(operator)
    for function in functions:
        with step(f"a session of {function.name} survives the loss of its node"):
            lose_node(function)
    with step("add two regions, and resume a session there"):
        add_regions(operator, sums)


def main() -> None:
    with step("start Kubernetes"):
        start_kubernetes([IMAGE, NEW_IMAGE])
    try:
        follow_manual()
    finally:
        start("final-state", "sh", "-c", "kubectl get pods,pvc,services,events; cp -r /var/log/pods /logs").wait(60)


if __name__ == "__main__":
    main()
