"""The features of each release that must survive an upgrade. Add a class to `FEATURES` for each new release."""

import contextlib
import socket
from typing import Any

import grpc  # type: ignore[import-untyped]
from upgraded_cluster import REGIONS, Cluster, wait_until

# A running cluster changes these fields by itself.
LIVE_FIELDS = {"sessions_now", "used_unix", "waiting", "leader", "term", "log_index"}


def assert_kept(old: Any, new: Any, path: str) -> None:
    """Checks that `new` has every value of `old`. It may have more fields."""
    if isinstance(old, dict):
        assert isinstance(new, dict), f"{path}: {old!r} became {new!r}"
        for name in old.keys() - LIVE_FIELDS:
            assert name in new, f"{path}.{name} is missing"
            # A cluster measures the order of its regions after 30 s.
            if (name, old[name]) != ("nearest", []):
                assert_kept(old[name], new[name], f"{path}.{name}")
    elif isinstance(old, list):
        assert isinstance(new, list) and len(new) == len(old), f"{path}: {old!r} became {new!r}"
        for index, pair in enumerate(zip(old, new, strict=True)):
            assert_kept(*pair, f"{path}[{index}]")
    else:
        assert old == new, f"{path}: {old!r} became {new!r}"


class Feature:
    """The methods run in this order."""

    # The first format that has the feature.
    since: int

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def create(self) -> None:
        """Runs while all nodes have the release."""

    def before_upgrade(self) -> None:
        """Runs once all features are created."""

    def after_node(self, region: int) -> None:
        """Runs after each upgrade or rollback of a region's node, if the sidecars have kept running."""

    def after_upgrade(self) -> None:
        """Runs once all nodes are upgraded, if the sidecars have kept running."""

    def after_restart(self) -> None:
        """Runs once all nodes have opened their data directories with the new build. The sessions may have ended."""

    def apply(self, text: str) -> None:
        """Appends to the catalog file, and applies it."""
        with (self.cluster.home / "catalog.toml").open("a") as file:
            file.write(text)
        self.cluster.admin("apply", "-f", file.name)

    def generate_key(self, kind: str) -> Any:
        return self.cluster.admin("key", "generate", "--kind", kind)


class Guest(Feature):
    """A second tenant with a limit and functions, which also calls the demo function."""

    since = 5

    def create(self) -> None:
        admin = self.cluster.admin
        tenant = admin("tenant", "create", "acme")["id"]
        admin("tenant", "limit", tenant, "--sessions", "50")
        function = admin("function", "create", "chat", "--tenant", tenant)["id"]
        for _ in range(2):
            admin("version", "create", "--function", function, "--slots", "4")
        admin("function", "share", self.cluster.info["function_id"], "--tenant", tenant)
        self.key = admin("key", "create", "--kind", "client", "--tenant", tenant)["secret"]
        self.session = self.cluster.add(0, 7, key=self.key).request_id

    def after_upgrade(self) -> None:
        assert self.cluster.add(1, 1, key=self.key, request_id=self.session).total == 8, "the guest's session lost its state"

    def after_restart(self) -> None:
        assert self.cluster.add(0, 7, key=self.key).total == 7


class Sessions(Feature):
    """A session in each region, which is resumed through every node."""

    since = 5

    def create(self) -> None:
        self.totals = {self.cluster.add(region, 5).request_id: 5 for region in REGIONS}

    def after_node(self, region: int) -> None:
        for session in self.totals:
            for entry in REGIONS:
                self.totals[session] += 1
                total = self.cluster.add(entry, 1, request_id=session).total
                assert total == self.totals[session], f"the sum of {session} is {total}, not {self.totals[session]}"
        assert self.cluster.add(region, 1).total == 1
        self.cluster.admin("session", "list", region=region)


class Stateless(Feature):
    since = 6

    def create(self) -> None:
        self.function = self.cluster.publish("any", "--stateless", "--slots", "2")

    def after_node(self, region: int) -> None:
        for entry in REGIONS:
            assert self.cluster.add(entry, 9, function=self.function).total == 9, "a stateless call has a wrong result"

    def after_restart(self) -> None:
        self.after_node(0)


class NamedSession(Feature):
    """A catalog file that stays applied, and a private named session that a session token opens."""

    since = 7

    def create(self) -> None:
        worker = self.generate_key("worker")
        self.backend = self.generate_key("client")
        self.apply(f"""
            [tenants.lab.functions.llm]
            aliases = ["org/model:8b"]
            [tenants.lab.functions.llm.versions.v1]
            api = "openai"
            slots = 8
            placement = "pack"
            [tenants.lab.functions.tools.versions.v1]
            session_header = "mcp-session-id"
            grace = "45s"
            [tenants.lab.functions.rooms.versions.v1]
            session_key = "query:room"
            private = true
            slots = 4
            regions = ["us-east"]
            worker_keys = [{{ sha256 = "{worker["sha256"]}" }}]
            [[tenants.lab.keys]]
            sha256 = "{self.backend["sha256"]}"
            subject = "backend"
            may_mint = true
            [[tenants.lab.trusts]]
            issuer = "https://localhost:1"
            audience = "pontoon"
            claims = ["groups=inference"]
        """)
        claims = {"function": "rooms", "subject": "ada", "name": "lobby"}
        self.token = self.cluster.request(0, "POST", "/.pontoon/tokens", self.backend["secret"], claims)["token"]
        self.cluster.attach(worker["secret"])
        self.total, self.session = self.cluster.add(0, 1, key=self.token, function="rooms")

    def after_node(self, region: int) -> None:
        for entry in REGIONS:
            self.total += 1
            assert self.cluster.add(entry, 1, key=self.token, function="rooms") == (self.total, self.session), "the named session is lost"

    def after_restart(self) -> None:
        cluster = self.cluster
        for binary in cluster.command_lines:
            plan = cluster.admin("apply", "-f", str(cluster.home / "catalog.toml"), "--dry-run", "--prune", binary=binary)
            assert not plan["changes"], f"the catalog no longer matches its file: {plan}"
        models = [model["id"] for model in cluster.request(1, "GET", "/v1/models", self.backend["secret"])["data"]]
        assert "org/model:8b" in models, f"the alias is missing in {models}"
        # If the nodes have stopped before they recorded the death of its worker, the call would wait for that worker's grace period.
        cluster.try_admin("session", "end", self.session)
        assert cluster.add(2, 1, key=self.token, function="rooms").total > 0, "the session token no longer works"


class PoolSettings(Feature):
    """Model lists, retries and path rules. `NamedSession` compares the file."""

    since = 8

    def create(self) -> None:
        self.apply(f"""
            [tenants.lab.functions.pool.versions.v1]
            api = "openai"
            models = ["small", "large"]
            per_user = 2
            retry = true
            eject = false
            [tenants.lab.functions.notebooks.versions.v1]
            session_key = "subject"
            [[tenants.lab.keys]]
            sha256 = "{self.generate_key("client")["sha256"]}"
            allow = ["POST /v1/chat/*"]
        """)


class Connect(Feature):
    """The release's `pontoon connect` keeps its session."""

    since = 9

    def create(self) -> None:
        cluster = self.cluster
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.address = f"127.0.0.1:{port}"
        urls = ["http://" + cluster.node(region)["client"] for region in REGIONS]
        options = ["--function", cluster.info["function_id"], "--listen", str(port)]
        self.process = cluster.spawn(cluster.command_lines[0], "connect", *urls, *options, PONTOON_API_KEY=cluster.info["api_key"])
        wait_until("connect listens", lambda: f":{port}" in (cluster.home / "connect.log").read_text())
        self.total = 100
        assert cluster.add(self.address, self.total).total == self.total

    def after_node(self, region: int) -> None:
        self.total += 1
        assert self.cluster.add(self.address, 1).total == self.total, "connect lost its session"

    def after_upgrade(self) -> None:
        self.process.terminate()
        self.process.wait(30)


class Usage(Feature):
    """The usage totals of all users, which a node saves when it stops."""

    since = 9

    def before_upgrade(self) -> None:
        wait_until("three users are counted", lambda: sum(row["calls"] > 0 for row in self.cluster.admin("usage")["rows"]) >= 3)
        self.rows = self.cluster.admin("usage")["rows"]

    def after_restart(self) -> None:
        for binary in self.cluster.command_lines:
            rows = self.cluster.admin("usage", binary=binary)["rows"]
            for old in self.rows:
                # Each key without a subject has a row of its own, where releases up to 0.9.0 have one row for all of them.
                new = [row for row in rows if (row["tenant"], "" if row["key_id"] else row["user"]) == (old["tenant"], old["user"])]
                has_fields = all(old.keys() <= row.keys() for row in new)
                assert new and has_fields and sum(row["calls"] for row in new) >= old["calls"], f"the usage {old} became {new}"


class SavedUsage(Feature):
    """The calls of one user, which are on disk before the nodes are killed."""

    since = 9

    def create(self) -> None:
        cluster = self.cluster
        key = cluster.admin("key", "create", "--kind", "client", "--tenant", cluster.info["tenant"], "--subject", "meter")["secret"]
        with cluster.channel(0) as channel:
            for _ in range(3):
                cluster.add(channel, 1, key=key)
        wait_until("the calls are counted", lambda: self.calls() == [3])
        # A running node would save them only after 30 s (O-USE-2b).
        cluster.restart_node(0)

    def calls(self) -> list[int]:
        return [row["calls"] for row in self.cluster.admin("usage")["rows"] if row["user"] == "meter"]

    def after_restart(self) -> None:
        assert (calls := self.calls()) == [3], f"3 saved calls became {calls}"


class Status(Feature):
    """The fields of `status`, and a queue timeout."""

    since = 9

    def create(self) -> None:
        self.apply("""
            [tenants.lab.functions.patient.versions.v1]
            api = "openai"
            queue = "7m"
        """)
        self.status = self.cluster.admin("status")

    def after_restart(self) -> None:
        for binary in self.cluster.command_lines:
            status = self.cluster.admin("status", binary=binary)
            assert self.status.keys() <= status.keys(), f"status lost a field: {status}"
            assert self.status["services"][0].keys() <= status["services"][0].keys(), f"a service lost a field: {status}"


class InferenceKey(Feature):
    """An inference key stays limited."""

    since = 10

    def create(self) -> None:
        self.key = self.generate_key("client")
        self.apply(f"""
            [[tenants.lab.keys]]
            sha256 = "{self.key["sha256"]}"
            allow = ["inference"]
        """)

    def after_restart(self) -> None:
        cluster = self.cluster
        for region in REGIONS:
            assert cluster.request(region, "GET", "/v1/models", self.key["secret"])["data"], "the inference key sees no model"
            cluster.request(region, "POST", "/api/pull", self.key["secret"], {"model": "org/model:8b"}, error=403)


class IdentifiedSession(Feature):
    """A session whose client has sent its id is preempted after a more recent one whose client has not (C-SCH-2c)."""

    since = 11

    def create(self) -> None:
        self.function = self.cluster.publish("pair", "--slots", "2", "--window", "10m", "--protect", "0s")
        # On a new connection, the id would be a resume, which earlier formats record too.
        with self.cluster.channel(0) as channel:
            self.session = self.cluster.add(channel, 1, function=self.function).request_id
            self.cluster.add(channel, 1, function=self.function, request_id=self.session)
        self.cluster.add(0, 1, function=self.function)

    def after_upgrade(self) -> None:
        assert self.cluster.add(1, 1, function=self.function).total == 1
        assert self.cluster.add(2, 1, function=self.function, request_id=self.session).total == 3


class DormantSession(Feature):
    """A session stays dormant during the upgrade, and has its state when its worker returns (K-ATT-9)."""

    since = 12

    def create(self) -> None:
        self.function, self.key = self.cluster.create_function("nap", "--grace", "5s")
        sidecar = self.cluster.attach(self.key)
        self.session = self.cluster.add(0, 20, function=self.function).request_id
        sidecar.kill()

    def before_upgrade(self) -> None:
        wait_until("the session is dormant", lambda: self.state(0) == "dormant")

    def state(self, region: int) -> str:
        state: str = self.cluster.admin("session", "show", self.session, region=region)["state"]
        return state

    def after_node(self, region: int) -> None:
        assert (state := self.state(region)) == "dormant", f"the dormant session is {state}"

    def after_upgrade(self) -> None:
        self.cluster.attach(self.key)
        # An earlier call would end the session.
        wait_until("the worker has returned", lambda: self.state(0) != "dormant")
        assert self.cluster.add(1, 1, function=self.function, request_id=self.session).total == 21, "the dormant session lost its state"


class SafeDefaults(Feature):
    """A private session, a key that can't manage model servers, and a limit for users."""

    since = 13

    def create(self) -> None:
        cluster = self.cluster
        tenant = cluster.info["tenant"]
        self.function = cluster.publish("private", "--slots", "4")
        self.ada, self.bob = (cluster.admin("key", "create", "--kind", "client", "--tenant", tenant, "--subject", name)["secret"] for name in ("ada", "bob"))
        self.total, self.session = cluster.add(0, 1, key=self.ada, function=self.function)
        cluster.admin("tenant", "create", "colleagues")
        llm = cluster.admin("function", "create", "shared-llm", "--tenant", "colleagues")["id"]
        cluster.admin("version", "create", "--function", llm, "--api", "openai")
        self.colleague = cluster.admin("key", "create", "--kind", "client", "--tenant", "colleagues")["secret"]
        cluster.admin("tenant", "limit", "acme", "--user-tokens", "50000/day")

    def after_node(self, region: int) -> None:
        self.total += 1
        assert self.cluster.add(region, 1, key=self.ada, function=self.function, request_id=self.session).total == self.total
        with contextlib.suppress(grpc.RpcError):
            entered = self.cluster.add(region, 1, key=self.bob, function=self.function, request_id=self.session)
            raise AssertionError(f"another user has entered a private session: {entered}")

    def after_restart(self) -> None:
        self.cluster.request(0, "POST", "/api/pull", self.colleague, {"model": "shared-llm"}, error=403)
        for binary in self.cluster.command_lines:
            limits = self.cluster.admin("tenant", "limit", "acme", binary=binary)["user_limits"]
            assert [limit["tokens_per_day"] for limit in limits] == [50_000], f"the limit for users became {limits}"


class Trusts(Feature):
    """A trust, a suspended tenant, and a key for one session."""

    since = 6

    def create(self) -> None:
        admin = self.cluster.admin
        tenant = next(row["id"] for row in admin("tenant", "list") if row["name"] == "acme")
        admin("key", "create", "--kind", "client", "--tenant", tenant, "--subject", "ada", "--one-session")
        admin("tenant", "trust", tenant, "--account", "account-1")
        admin("tenant", "suspend", admin("tenant", "create", "idle")["id"])

    def before_upgrade(self) -> None:
        self.trusts = self.cluster.admin("tenant", "trusts")

    def after_restart(self) -> None:
        for binary in self.cluster.command_lines:
            assert_kept(self.trusts, self.cluster.admin("tenant", "trusts", binary=binary), "trusts")


class Lists(Feature):
    """The command lines show all that the release has shown."""

    since = 5

    def before_upgrade(self) -> None:
        self.lists = {noun: self.cluster.admin(noun, "list") for noun in ("tenant", "key", "function", "version", "region")}

    def after_upgrade(self) -> None:
        for binary in self.cluster.command_lines:
            for noun, old in self.lists.items():
                assert_kept(old, self.cluster.admin(noun, "list", binary=binary), noun)

    after_restart = after_upgrade


# The features of every upgrade. `compat.py` adds `Connect`, `Usage` and `SavedUsage` where they apply.
# `DormantSession` comes first, so that its grace period passes while the others are created.
FEATURES = [DormantSession, Guest, Sessions, Stateless, NamedSession, PoolSettings, Status, InferenceKey, IdentifiedSession, SafeDefaults, Trusts, Lists]
