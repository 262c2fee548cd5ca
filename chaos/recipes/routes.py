"""Calls each row of the proxy's table that a real LLM server has, directly and through Pontoon, and compares the responses."""

import hashlib
import http.client
import json
import re
import ssl
from dataclasses import dataclass, field

from deployment import API, WORKERS, Deployment, require, shell, wait_until
from programs import HERE

TABLE = HERE.parents[1] / "node/llm/src/table.rs"
PORT = 8000

# The first worker's server.
DIRECT = "10.0.1.2"

# These need an account or an outside host, or run a command.
EXCLUDED = re.compile(r"/api/(pull|push|me|signout|user/|experimental/)|/(tools|cors-proxy|predict)$")

# The manual lists these differences. Only the status is compared.
NODE_RESPONDS = {"/health", "/v1/models"}

BLOB = b"a file"


@dataclass
class Server:
    installations: list[str]
    command: str
    model: str
    # The minimum number of requests that it has, so that a table that can't be read fails.
    requests_min: int
    # The requests for rows that need more than the usual body. Each group leaves the server's models as they were.
    special: dict[str, list[tuple[str, str, object]]] = field(default_factory=dict)


OLLAMA = "cp -al $OLLAMA_MODELS models; export OLLAMA_MODELS=$PWD/models OLLAMA_HOST=0.0.0.0:8000; command='ollama serve'"
LLAMA = "command='llama-server -m smollm2.gguf --host 0.0.0.0 --port 8000 --metrics --props --slots --embeddings --pooling mean'"
DIGEST = f"/api/blobs/sha256:{hashlib.sha256(BLOB).hexdigest()}"

SERVERS = {
    "routes-llama.cpp": Server(
        ["llama", "model"],
        LLAMA,
        "smollm2.gguf",
        25,
        {"/lora-adapters": [("GET", "/lora-adapters", None), ("POST", "/lora-adapters", [])]},
    ),
    "routes-Ollama": Server(
        ["ollama", "model"],
        OLLAMA,
        "tiny:latest",
        20,
        {
            "/api/blobs/*": [("POST", DIGEST, BLOB), ("HEAD", DIGEST, None)],
            "/api/copy": [("POST", "/api/copy", {"source": "tiny", "destination": "copy"}), ("DELETE", "/api/delete", {"model": "copy"})],
            "/api/create": [
                ("POST", "/api/create", {"model": "made", "from": "tiny", "stream": False}),
                ("DELETE", "/api/delete", {"model": "", "name": "made"}),
            ],
            "/api/delete": [("DELETE", "/api/delete", {"model": "unknown"})],
            # With a prompt, a text model would generate without a limit.
            "/v1/images/generations": [("POST", "/v1/images/generations", {"model": "tiny:latest"})],
        },
    ),
}


@dataclass(frozen=True)
class Row:
    methods: tuple[str, ...]
    path: str
    is_for_owner: bool


@dataclass(frozen=True)
class Result:
    status: int
    # The fields of a JSON object.
    fields: frozenset[str]
    lacks_route: bool = field(compare=False)


def rows() -> list[Row]:
    text = TABLE.read_text().partition("static TABLE")[2].partition("\n];")[0]
    by_name = {"run": ("POST",), "Post": ("POST",), "NotGet": ("POST",), "Delete": ("DELETE",), "WebSocket": ()}
    found = []
    for entry in re.split(r"\n    (?=\w+\()", text):
        if match := re.match(r'(\w+)\(\s*(?:(\w+),\s*)?"([^"]+)"', entry):
            kind = match[2] or match[1]
            methods = ("GET", "POST") if kind in ("managed", "Any") else by_name.get(kind, ("GET",))
            found.append(Row(methods, match[3], match[1] == "managed" or ".only(" in entry))
    return found


def requests(server: Server, row: Row) -> list[tuple[str, str, object]]:
    if row.path in server.special:
        return [request for request in server.special[row.path] if request[1] != row.path or request[0] in (*row.methods, "DELETE")]
    messages = [{"role": "user", "content": "Hi"}]
    texts = dict.fromkeys(["prompt", "input", "content", "query"], "Hi")
    limits = dict.fromkeys(["max_tokens", "max_output_tokens", "n_predict"], 2)
    body = {"model": server.model, "messages": messages, "stream": False, "options": {"num_predict": 2}, "tokens": [1], **texts, **limits}
    path = row.path.replace("{kind}", "responses").replace("{id}", "a").replace("models/*", f"models/{server.model}").replace("/*", "/0")
    return [(method, path.rstrip("*"), body if method == "POST" else None) for method in row.methods]


def send(connection: http.client.HTTPConnection, key: str, method: str, path: str, body: object) -> Result:
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    try:
        connection.request(method, path, data, {"authorization": f"Bearer {key}", "content-type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
    finally:
        connection.close()
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    lacks_route = response.status == 405 or text.startswith("404 page not found") or "File Not Found" in text
    return Result(response.status, frozenset(value if isinstance(value, dict) else ()), lacks_route)


def compare(deployment: Deployment, server: Server, keys: dict[str, str]) -> list[str]:
    """Returns the differences."""
    direct = http.client.HTTPConnection(DIRECT, PORT, timeout=120)
    proxied = http.client.HTTPSConnection(API, timeout=120, context=ssl.create_default_context(cafile=deployment.ca_file))
    differences = []
    count = 0
    for row in rows():
        if EXCLUDED.match(row.path):
            continue
        results = [(request, send(direct, "", *request)) for request in requests(server, row)]
        results = [(request, result) for request, result in results if not result.lacks_route]
        count += len(results)
        for kind, key in keys.items():
            for (method, path, body), expected in results:
                actual = send(proxied, key, method, path, body)
                if kind == "inference" and row.is_for_owner:
                    is_right = actual.status == 403
                elif (method, path) == ("POST", DIGEST):
                    # Only a server's first upload of a file gets 201.
                    is_right = {actual.status, expected.status} <= {200, 201}
                else:
                    is_right = actual == expected or path in NODE_RESPONDS and actual.status == expected.status
                if not is_right:
                    differences.append(f"{method} {path} with the {kind} key: {actual}, but directly {expected}")
    require(count >= server.requests_min, f"the server has only {count} of the requests")
    print(f"{'':10}{count} requests, {len(differences)} differences", flush=True)
    return differences


def run(deployment: Deployment, server: Server) -> None:
    deployment.operate("pontoon publish llm --api openai --models auto --slots 1")
    create = "pontoon key create --tenant default -o json"
    flags = {"owner": "--manage", "inference": "--allow inference"}
    keys = {kind: json.loads(shell(f"{create} {flag}", deployment.base))["secret"] for kind, flag in flags.items()}
    script = f"{server.command}\npontoon sidecar --worker 127.0.0.1:{PORT} -- $command"
    differences = []
    for count, machine in enumerate(WORKERS, 1):
        deployment.start(machine, script, {"PONTOON_WORKER_TOKEN": deployment.keys["PONTOON_WORKER_TOKEN"]}, {})

        def are_listed(count: int = count) -> bool:
            return sum(row["state"] == "ready" and bool(row.get("models")) for row in deployment.rows("worker")) == count

        wait_until(f"{count} workers have listed their models", are_listed)
        differences += [f"workers: {count}; {difference}" for difference in compare(deployment, server, keys)]
    require(not differences, "\n".join(differences))
