#!/usr/bin/env python3
"""Makes the data folder of a released build, which `operations/released.rs` opens with the present one.

    make.py PONTOON FILE.tar.gz    e.g. a build of e60634b, and 0.1.0.tar.gz

Beside the folder, the archive has `seen.json`: what that build's own command line says of it, and a key's secret.
"""
import json, os, signal, subprocess, sys, tarfile, tempfile, time, tomllib

PONTOON, ARCHIVE = map(os.path.abspath, sys.argv[1:3])

# The stored format of each release. The archive's name says which one it is, because 0.3.0 reports itself as 0.2.0.
with open(os.path.join(os.path.dirname(__file__), "releases.toml"), "rb") as file:
    FORMATS = {release["version"]: release["format"] for release in tomllib.load(file)["releases"]}

CATALOG = """
[tenants.lab.functions.llm]
aliases = ["org/model:8b"]
[tenants.lab.functions.llm.versions.v1]
api = "openai"
slots = 8
placement = "pack"
[tenants.lab.functions.tools.versions.v1]
session_header = "mcp-session-id"
private = true
grace = "45s"
[[tenants.lab.trusts]]
issuer = "https://localhost:1"
audience = "pontoon"
subjects = ["team-*"]
claims = ["groups=inference"]
"""

CATALOG_8 = """
[tenants.lab.functions.pool.versions.v1]
api = "openai"
models = ["large", "small"]
per_user = 2
retry = true
eject = false
[tenants.lab.functions.notebooks.versions.v1]
session_key = "subject"
"""

CATALOG_9 = """
[tenants.lab.functions.batch.versions.v1]
api = "openai"
models = "auto"
queue = "10m"
"""

folder = tempfile.TemporaryDirectory(prefix="released-")
home = folder.name
data, ready = os.path.join(home, "data"), os.path.join(home, "ready.json")
dev = subprocess.Popen([PONTOON, "dev", "--ports", "auto", "--data-dir", data, "--ready-file", ready],
                       stdout=subprocess.DEVNULL)
try:
    end = time.time() + 120
    while not os.path.exists(ready):
        if dev.poll() is not None or time.time() > end:
            sys.exit("the cluster did not get ready")
        time.sleep(0.1)
    info = json.load(open(ready))
    admin = "http://" + info["regions"][0]["nodes"][0]["admin"]
    environment = {**os.environ, "PONTOON_ENDPOINT": admin, "PONTOON_TOKEN": info["admin_token"]}

    def ask(*arguments):
        run = subprocess.run([PONTOON, *arguments, "-o", "json"], env=environment, check=True, stdout=subprocess.PIPE)
        return json.loads(run.stdout or "null")

    # Limits come with a later entry format than a cluster begins with.
    stored_format = FORMATS[os.path.basename(ARCHIVE).removesuffix(".tar.gz")]
    while ask("cluster", "show")["format"] < stored_format and time.time() < end:
        time.sleep(0.1)
    demo = info["function_id"]
    acme = ask("tenant", "create", "acme")["id"]
    ask("tenant", "limit", acme, "--sessions", "50", "--rate", "20", "--burst", "40")
    chat = ask("function", "create", "chat", "--tenant", acme)["id"]
    first, second = (ask("version", "create", "--function", chat, "--slots", "4", "--window", "90s")["id"] for _ in "ab")
    ask("version", "set", first, "--sessions", "7")
    ask("version", "set", first, "--regions", "us-east,us-west")
    ask("function", "weigh", chat, f"{first}=95", f"{second}=5")
    ask("version", "set", second, "--state", "inactive")
    ask("function", "share", demo, "--tenant", acme)
    key = ask("key", "create", "--kind", "client", "--tenant", acme, "--subject", "a guest")
    ask("key", "create", "--kind", "worker", "--tenant", acme, "--version", first)
    ask("key", "create", "--kind", "viewer", "--expires-in", "36500d")
    revoked = ask("key", "create", "--kind", "client", "--tenant", acme)["key"]["id"]
    ask("key", "revoke", revoked)
    seen = {}
    if stored_format >= 6:
        ask("version", "create", "--function", chat, "--slots", "8", "--stateless", "--affinity", "header:x-prompt")
        ask("version", "create", "--function", chat, "--protect", "20s")
        # The command fetches the issuer's keys. The node's own ops port has none, which is only a warning.
        ask("tenant", "trust", acme, "--issuer", "http://" + info["regions"][0]["nodes"][0]["ops"], "--audience", "pontoon")
        ask("tenant", "trust", acme, "--account", "acme-account")
        late = ask("tenant", "create", "late-payer")["id"]
        ask("function", "share", demo, "--tenant", late)
        seen["suspended"] = ask("key", "create", "--kind", "client", "--tenant", late)["secret"]
        ask("tenant", "suspend", late)
    if stored_format >= 7:
        with open(os.path.join(home, "catalog.toml"), "w") as file:
            file.write(CATALOG + (CATALOG_8 if stored_format >= 8 else "") + (CATALOG_9 if stored_format >= 9 else ""))
        ask("apply", "-f", file.name)
        # Creates the secret of session tokens, and leaves an open with wrappers in a directory's log.
        ask("link", demo)
        address = info["regions"][0]["nodes"][0]["client"]
        call = [PONTOON, "call", "--x", "1", "--endpoint", address, "--function-id", demo, "-o", "json"]
        client = {**os.environ, "API_KEY": info["api_key"]}
        opened = json.loads(subprocess.check_output(call, env=client))
    if stored_format >= 11:
        # Leaves a session that was resumed.
        subprocess.check_output([*call, "--request-id", opened["request_id"]], env=client)
    if stored_format >= 12:
        # Leaves a dormant worker with a session.
        nap = ask("function", "create", "nap", "--tenant", info["tenant"])["id"]
        version = ask("version", "create", "--function", nap, "--grace", "5s")["id"]
        worker = ask("key", "create", "--kind", "worker", "--tenant", info["tenant"], "--version", version)
        region = info["regions"][0]
        options = ["--worker", region["sidecars"][0]["worker"], "--nodes", region["nodes"][0]["worker"], "--region", region["name"]]
        with subprocess.Popen([PONTOON, "sidecar", *options, "--exit-with-stdin"], stdin=subprocess.PIPE,
                              env={**os.environ, "PONTOON_WORKER_KEY": worker["secret"]}) as sidecar:
            call = [PONTOON, "call", "--x", "1", "--endpoint", address, "--function-id", nap, "-o", "json"]
            session = json.loads(subprocess.check_output(call, env=client))["request_id"]
            sidecar.kill()
        # Nodes record a key's use every 10 s, which must not change the list later.
        def is_use_recorded():
            return any(row["used_unix"] for row in ask("key", "list") if row["id"] == worker["key"]["id"])
        while ask("session", "show", session)["state"] != "dormant" or not is_use_recorded():
            if time.time() > end:
                sys.exit("the session is not dormant, or the use of its worker's key is not recorded")
            time.sleep(0.1)
    if stored_format >= 8:
        ask("key", "create", "--kind", "client", "--tenant", acme, "--allow", "POST /v1/chat/*")
    if stored_format >= 10:
        ask("key", "create", "--kind", "client", "--tenant", acme, "--allow", "inference")
    if stored_format >= 13:
        ask("key", "create", "--kind", "client", "--tenant", acme, "--user-header", "x-user", "--manage")
        hook = ask("function", "create", "hook", "--tenant", acme)["id"]
        ask("version", "create", "--function", hook, "--stateless")
        ask("key", "create", "--kind", "client", "--tenant", acme, "--function", hook, "--public", "--allow", "POST /hook")
        ask("version", "create", "--function", chat, "--from", "none")
        ask("tenant", "trust", acme, "--account", "managing-account", "--manage")
        ask("tenant", "limit", acme, "--user-rate", "600/min", "--user-tokens", "50000/day")
    if stored_format >= 6:
        seen["trusts"] = ask("tenant", "trusts")
    # The demo workers don't survive the restart, so the lists must count no session.
    while any(tenant["sessions_now"] for tenant in ask("tenant", "list")):
        if time.time() > end:
            sys.exit("a session still holds its slot")
        time.sleep(0.5)
    seen.update({noun: ask(noun, "list") for noun in ["tenant", "function", "version", "key", "region"]})
    seen["cluster"] = ask("cluster", "show")["id"]
    seen["guest"] = key["secret"]
    json.dump(seen, open(os.path.join(home, "seen.json"), "w"), indent=1)
finally:
    dev.send_signal(signal.SIGINT)
    dev.wait(60)
with tarfile.open(ARCHIVE, "w:gz") as archive:
    for name in ["data/nodes", "data/secrets", "seen.json"]:
        archive.add(os.path.join(home, name), name)
print(ARCHIVE, os.path.getsize(ARCHIVE), "bytes")
