"""Runs the three commands of the first cluster as printed, without a public CA, in front of a real LLM server, and calls each model that Pontoon lists."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

from deployment import WORKERS, Failure, Machines, require, shell, wait_until
from programs import HERE, Programs

PAGE = HERE.parents[1] / "docs/get-started/3-deploy.md"
HOST = "gw.example.com"
SIDECAR = "pontoon sidecar --worker"

CLIENT = """
import json
from openai import OpenAI

client = OpenAI(max_retries=0)
messages = [{"role": "user", "content": "What is the capital of France?"}]
ask = lambda model: client.chat.completions.create(model=model, messages=messages, max_tokens=10, temperature=0)
print(json.dumps({model.id: ask(model.id).choices[0].message.content for model in client.models.list()}))
"""


@dataclass
class Server:
    # The names in `programs` that it needs besides Python.
    installations: list[str]
    # Serves on the page's port.
    command: str
    models: set[str]


SERVERS = {
    "README-llama.cpp": Server(["llama", "model"], "llama-server --model smollm2.gguf --port 8000", {"smollm2.gguf"}),
    "README-Ollama": Server(["ollama", "model"], "OLLAMA_HOST=127.0.0.1:8000 ollama serve", {"smollm2:135m", "tiny:latest"}),
}


def commands() -> list[str]:
    """The lines of the first block that starts a sidecar."""
    blocks: list[str] = re.findall(r"^```sh\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    lines = next((block.splitlines() for block in blocks if SIDECAR in block), [])
    require(len(lines) == 3, f"{PAGE} needs a block of three commands with `{SIDECAR}`")
    return lines


def find(pattern: str, published: str) -> str:
    if match := re.search(pattern, published, re.MULTILINE):
        return match[1]
    raise Failure(f"the output of `pontoon publish` lacks {pattern!r}:\n{published}")


def run(binary: Path, programs: Programs, installations: list[str], server: Server) -> None:
    init, publish, sidecar = commands()
    machines = Machines(binary, programs, installations, HOST)
    try:
        shell(init, machines.base)
        published = shell(publish, machines.base)
        token = find(r"^PONTOON_WORKER_TOKEN=(\S+)", published)
        processes = [machines.start(WORKERS[0], script, {}, {}) for script in [server.command, sidecar.replace("...", token)]]
        variables = find(r"^(export .*)", published)

        def has_models() -> bool:
            log = Path(f"{WORKERS[0]}.log").read_text(errors="replace")
            require(all(process.poll() is None for process in processes), f"the server or the sidecar has exited:\n{log[-2000:]}")
            listed = shell(f'{variables}\ncurl -fsS --cacert "$SSL_CERT_FILE" "$OPENAI_BASE_URL/models" --oauth2-bearer "$OPENAI_API_KEY"', machines.base)
            return {model["id"] for model in json.loads(listed)["data"]} == server.models

        wait_until(f"Pontoon lists {server.models}", has_models)
        Path("client.py").write_text(CLIENT)
        responses = json.loads(shell(f"{variables}\npython client.py", machines.base))
        require(responses.keys() == server.models and all("Paris" in text for text in responses.values()), f"the models responded {responses}")
    finally:
        # The overlay ends with the namespace, and the log of a failure must remain.
        if (log := Path("/var/lib/pontoon/node.log")).exists():
            Path("node.log").write_bytes(log.read_bytes())
