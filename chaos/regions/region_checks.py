"""Follows the page, and checks between its steps what it promises to clients and workers that reach only the public ports."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import clouds
from clouds import AP, EU, REGIONS, US, Region, on
from cluster import wait_until
from region_reader import Reader

NAME = "gw.example.com"
EU_NAME = f"{EU.name}.{NAME}"
CALL = f"pontoon call --endpoint https://{NAME}"
CLIENT = f"'{sys.executable}' '{Path(__file__).with_name('sum_client.py')}'"

# The limit on the commands before the first call, apart from copying the binary and the database.
COMMANDS_MAX = 10

# A transfer sends this padding, and receives it again: 8 MB in total.
TRANSFER_CALLS = 8
PADDING_BYTES = 500_000
TRANSFER_BYTES = 2 * TRANSFER_CALLS * PADDING_BYTES
# Heartbeats take about 30 kB a second. A single call that crosses would exceed this limit.
HEARTBEAT_BYTES_MAX = PADDING_BYTES

# The limit for a failover, a return and a single call. The page promises at most about 10 s; the rest is for a loaded 2-core machine.
DELAY_SECONDS_MAX = 30

# More calls than a client can make before the run's timeout.
ENDLESS = 100_000
# gRPC's C core by itself, and a new process with a new DNS query for each call.
LOADS = {
    "channel": f"exec {CLIENT} {ENDLESS} 0",
    "reconnecting": f"""
        first=$({CALL}) || exit
        echo "$first"
        id=$(echo "$first" | awk '{{ print $6 }}')
        for _ in $(seq {ENDLESS}); do {CALL} --request-id "$id" || exit; sleep 0.2; done
    """,
}


@dataclass(frozen=True)
class Response:
    total: int
    worker: str
    session: str
    seconds: float = field(default=0, compare=False)


def responses(output: str) -> list[Response]:
    found = re.findall(r"^sum (\d+)  worker (\S+)  session (\S+).* ([\d.]+) ms\n", output, re.MULTILINE)
    return [Response(int(total), worker, session, float(ms) / 1000) for total, worker, session, ms in found]


class Load:
    """A client that keeps calling one session, and exits at its first error."""

    def __init__(self, region: Region, kind: str, variables: str) -> None:
        self.name = f"{region.name}-{kind}"
        self.log = Path(f"{self.name}.log")
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(clouds.ssh(region.client, variables + LOADS[kind]), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def responses(self) -> list[Response]:
        return responses(self.log.read_text())

    def has_failed(self) -> bool:
        return self.process.poll() is not None


def await_calls(loads: list[Load]) -> None:
    """Waits until each client has made five more calls, or has failed."""
    goals = [(load, len(load.responses()) + 5) for load in loads]
    wait_until("each client makes more calls", lambda: all(load.has_failed() or len(load.responses()) >= goal for load, goal in goals))


def resolve(region: Region, server: str = "", name: str = NAME) -> str:
    """The addresses that a region's client gets from its resolver, or from a server."""
    return " ".join(on(region.client, f"dig +short {server and '@' + server} {name} || true").split())


class Journey:
    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        # The shell commands that give a client its key.
        self.variables = ""
        self.passed = True

    def run(self) -> bool:
        self.reader.follow_until("Keep calls in their region")
        # The page's text has one more, to log in.
        count = 1 + sum("city.mmdb" not in command for command in self.reader.commands)
        self.report(count <= COMMANDS_MAX, f"{count} commands lead to a call with a publicly trusted certificate")
        self.check_firewall()
        self.check_dns()

        self.reader.follow_until("Restrict a version to one region")
        self.variables = self.reader.shells["laptop"].run("declare -p API_KEY FUNCTION_ID")[1].replace("declare -x", "export")
        self.check_local_transfer(EU)
        in_us = self.check_local_transfer(US)
        self.check_remote_transfer()
        # These sessions begin before the restriction, so both workers have some.
        loads = [Load(region, kind, self.variables) for region in REGIONS for kind in LOADS]
        await_calls(loads)

        self.reader.follow_until("systemctl start pontoon")
        await_calls(loads)
        self.reader.follow_to_end()
        self.check_return()
        await_calls(loads)
        self.check_loads(loads)
        self.check_local_transfer(US, in_us)
        self.check_restriction()
        self.check_rolling_restart()
        self.check_reloads()
        self.check_loss()
        return self.passed

    def report(self, passed: bool, text: str) -> None:
        print(f"  {'ok' if passed else 'FAILED':8}{text}", flush=True)
        self.passed &= passed

    def check_delay(self, text: str, condition: Callable[[], bool]) -> None:
        """The condition must become true within `DELAY_SECONDS_MAX`."""
        started = time.monotonic()
        try:
            wait_until(text, condition)
        except TimeoutError as error:
            self.report(False, str(error))
        else:
            seconds = time.monotonic() - started
            self.report(seconds < DELAY_SECONDS_MAX, f"{text} after {seconds:.1f} s")

    def call(self, region: Region, command: str) -> Response:
        """Runs a client, and returns its last response."""
        return responses(on(region.client, self.variables + command))[-1]

    def transfer(self, region: Region, session: str = "") -> tuple[Response, int]:
        """Also returns the number of bytes that were sent between regions meanwhile."""
        before = clouds.bytes_between_regions()
        response = self.call(region, f"{CLIENT} {TRANSFER_CALLS} {PADDING_BYTES} {session}")
        return response, clouds.bytes_between_regions() - before

    def check_firewall(self) -> None:
        def connects(source: str, target: str) -> bool:
            command = clouds.ssh(source, f"timeout 3 bash -c ': </dev/tcp/{target}'")
            return subprocess.run(command, capture_output=True, check=False).returncode == 0

        hosts = [EU.server, f"{EU.private}.10"]
        targets = [f"{host}/{port}" for host in hosts for port in [443, 10080, 10081, 10083, 10085, 10086]]
        with ThreadPoolExecutor(2 * len(targets)) as pool:
            results = [(source, target, pool.submit(connects, source, target)) for source in [EU.client, EU.worker] for target in targets]
        for source in [EU.client, EU.worker]:
            reached = [target for origin, target, result in results if origin == source and result.result()]
            self.report(reached == [f"{EU.server}/443"], f"{source} reaches only the public port: {reached}")

    def check_dns(self) -> None:
        """A resolver may query any of the nodes, so each of them must give the same address."""
        for region in REGIONS:
            addresses = {resolve(region, server) for server in ["", *(other.server for other in REGIONS)]}
            self.report(addresses == {region.server}, f"DNS gives a client in {region.name} its region: {sorted(addresses)}")

    def check_local_transfer(self, region: Region, session: str = "") -> str:
        response, crossed = self.transfer(region, session)
        passed = response.worker == f"{region.name}-1" and crossed < HEARTBEAT_BYTES_MAX
        self.report(passed, f"{TRANSFER_BYTES} bytes stay in {region.name}: worker {response.worker}, {crossed} bytes between regions")
        return response.session

    def check_remote_transfer(self) -> None:
        """Also proves that the counters include the calls' data."""
        response, crossed = self.transfer(AP)
        passed = response.worker == "us-1" and TRANSFER_BYTES < crossed < 1.5 * TRANSFER_BYTES
        self.report(passed, f"calls from ap cross once, to the nearest worker: worker {response.worker}, {crossed} bytes between regions")

    def check_loads(self, loads: list[Load]) -> None:
        for load in loads:
            has_failed = load.has_failed()
            load.process.kill()
            load.process.wait()
            received = load.responses()
            is_complete = received == [Response(n + 1, received[0].worker, received[0].session) for n in range(len(received))]
            ending = f", then an error: see {load.log}" if has_failed else ""
            self.report(is_complete and not has_failed, f"the maintenance loses no call of {load.name}: {len(received)} calls{ending}")
            slowest = max((response.seconds for response in received), default=0)
            self.report(slowest < DELAY_SECONDS_MAX, f"the slowest call of {load.name} takes {slowest:.1f} s")

    def check_return(self) -> None:
        def is_attached() -> bool:
            workers = json.loads(self.reader.run("pontoon worker list -o json"))
            return any(worker["region"] == US.name and "node-2" in worker["attached_at"] for worker in workers)

        self.check_delay("DNS and the worker return to us", lambda: resolve(US) == US.server and is_attached())

    def check_restriction(self) -> None:
        workers = {self.call(region, CALL).worker for region in REGIONS}
        self.report(workers == {"eu-1"}, f"new sessions of all regions get the worker in eu: {sorted(workers)}")
        for region in REGIONS:
            route = resolve(region, name=EU_NAME), self.call(region, f"pontoon call --endpoint https://{EU_NAME}").worker
            self.report(route == (EU.server, "eu-1"), f"{EU_NAME} leads a client in {region.name} to the node and worker in eu: {route}")
        listed = json.loads(self.reader.run("pontoon worker list -o json"))
        worker = next(worker["id"] for worker in listed if worker["region"] == EU.name)
        self.reader.run(f"pontoon worker drain {worker}")
        output = on(US.client, f"{self.variables}{CALL} --timeout 3s 2>&1 || true").strip()
        # The node and the client enforce the same deadline, and either may be first.
        self.report("DEADLINE_EXCEEDED" in output or "Timeout expired" in output, f"without that worker, they wait: {output}")
        self.reader.run(f"pontoon worker undrain {worker}")

    def check_rolling_restart(self) -> None:
        """Each restart sends a region's clients to another one. They must return by themselves."""

        def servers(region: Region) -> set[str]:
            connections = on(region.client, "ss -Htn state established '( dport = :443 )'")
            return set(re.findall(r"([\d.]+)\]?:443", connections))

        def is_healthy() -> bool:
            return self.reader.run("pontoon cluster health > /dev/null 2>&1 && echo yes || true").strip() == "yes"

        loads = [Load(region, "channel", self.variables) for region in REGIONS]
        await_calls(loads)
        for region in REGIONS:
            on(region.server, "systemctl restart pontoon")
            wait_until("the cluster is healthy", is_healthy)
        self.check_delay("each client is back in its region", lambda: all(servers(region) == {region.server} for region in REGIONS))
        await_calls(loads)
        self.check_loads(loads)

    def check_reloads(self) -> None:
        """The clients keep their connections, and each node stays in DNS."""

        def connections() -> list[str]:
            return [on(region.client, "ss -Htn state established '( dport = :443 )' | awk '{ print $3, $4 }'") for region in REGIONS]

        loads = [Load(region, "channel", self.variables) for region in REGIONS]
        await_calls(loads)
        before = connections()
        for region, other in zip(REGIONS, [*REGIONS[1:], REGIONS[0]], strict=True):
            on(region.server, "echo '# Any edit leads to a new process.' >>/etc/pontoon/node.toml")
            with ThreadPoolExecutor(1) as pool:
                reload = pool.submit(on, region.server, "pontoon node reload")
                addresses = {resolve(region, other.server)}
                while not reload.done():
                    addresses.add(resolve(region, other.server))
            self.report(reload.result().startswith("The node runs "), f"the node in {region.name} is reloaded: {reload.result().strip()}")
            self.report(addresses == {region.server}, f"it stays in DNS meanwhile: {sorted(addresses)}")
        await_calls(loads)
        self.report(connections() == before, f"each client still has its connection: {before}")
        self.check_loads(loads)

    def check_loss(self) -> None:
        opened = self.call(EU, f"{CALL} --x 40")
        clouds.lose_server(EU)
        self.check_delay("DNS leads to another region", lambda: resolve(EU) in (US.server, AP.server))
        output = on(EU.client, f"{self.variables}{CALL} --request-id {opened.session} --x 2 2>&1 || true")
        self.report(responses(output) == [Response(42, "eu-1", opened.session)], f"a session survives the loss of its node: {output.strip()}")
        worker = self.call(EU, CALL).worker
        self.report(worker == "eu-1", f"new sessions still get the worker in eu: {worker}")
        addresses = resolve(EU, US.server, EU_NAME)
        self.report(not addresses, f"{EU_NAME} has no fallback: {addresses or 'no address'}")
