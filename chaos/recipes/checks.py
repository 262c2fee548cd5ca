"""The expected results of the recipes, by the titles of their sections."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import browser
from deployment import CLIENT, WORKERS, Deployment, require, wait_until
from page import Section

# A stateless call picks a random worker, so 20 rounds miss one of two with a probability below 1e-11.
ROUNDS_MAX = 20


@dataclass
class Check:
    # The names in `programs` that it needs besides Python, first in PATH.
    installations: list[str] = field(default_factory=list)
    # A pattern for the output of each client block.
    outputs: dict[str, str] = field(default_factory=dict)
    # A pattern that each worker's log has once it has served a client.
    served: str = ""
    # Uses the section's link.
    in_browser: Callable[[browser.Browser, str], None] | None = None
    # The number of concurrent runs of each client.
    users: int = 2
    # Further commands of the operator, which create a condition that the recipe must handle.
    operator: str = ""
    # Further commands after each client block, which test a claim of the text.
    client: str = ""
    # Requires that both workers have sessions at the end, for servers that log no requests.
    leaves_sessions: bool = False


def run_cell(page: Any, code: str) -> str:
    """Runs a cell in a new notebook, and returns its output."""
    page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
    page.get_by_text("(ipykernel) | Idle").wait_for()
    cell, output = page.locator(".jp-Notebook .cm-content").first, page.locator(".jp-OutputArea-output").first
    cell.fill(code)

    # JupyterLab may replace the kernel of a new notebook once, and ignores the key meanwhile.
    def has_output() -> bool:
        if page.locator(".jp-InputPrompt").first.inner_text() == "[ ]:":
            cell.press("Control+Enter")
        return bool(output.is_visible())

    wait_until("the cell has an output", has_output)
    return str(output.inner_text()).strip()


def kernels(page: Any) -> list[str]:
    return [kernel["id"] for kernel in page.evaluate("fetch('/api/kernels').then(response => response.json())")]


def jupyter(chromium: browser.Browser, command: str) -> None:
    """Two users work concurrently, and one returns in a new browser. A third then gets her worker, and finds nothing of hers."""

    def work(user: str) -> tuple[str, Any]:
        link = chromium.create_link(command.replace("--subject ada", f"--subject {user}"))
        page = chromium.open(chromium.profile(), link)
        require(kernels(page) == [], f"{user} finds the kernels {kernels(page)}")
        output = run_cell(page, "import glob, os; print(6 * 7, glob.glob('*.ipynb'), 'PONTOON_WORKER_TOKEN' in os.environ)")
        require(output == "42 ['Untitled.ipynb'] False", f"the cell of {user} printed {output!r}")
        return link, page

    link, page = work("ada")
    work("bob")
    before = kernels(page)
    page.context.close()
    page = chromium.open(chromium.profile(), link)
    require(before and kernels(page) == before, f"ada had the kernels {before}, and returns to {kernels(page)}")
    page.context.close()
    work("carol")


def marimo(chromium: browser.Browser, command: str) -> None:
    """Two users edit and run a cell, each on their own worker."""

    def work(user: str) -> str:
        page = chromium.open_link(chromium.profile(), command.replace("--subject ada", f"--subject {user}"))
        cell, output = page.locator(".marimo-cell .cm-content").first, page.get_by_text("HOME=/")
        cell.fill("import os; print('HOME', os.getcwd(), sep='=')")

        # marimo ignores the key until its kernel is ready.
        def has_output() -> bool:
            cell.press("Control+Enter")
            page.wait_for_timeout(2000)
            return bool(output.is_visible())

        wait_until("the cell has an output", has_output)
        # The machine's directory has that of the run, which has TMPDIR.
        return Path(output.inner_text().strip()).parents[2].name

    machines = {work("ada"), work("bob")}
    require(machines == set(WORKERS), f"the cells ran on {machines}")


def streamlit(chromium: browser.Browser, command: str) -> None:
    """An upload and a download succeed only on the worker that has the page's WebSocket."""
    pages = [chromium.open_link(chromium.profile(), command) for _ in range(4)]
    for number, page in enumerate(pages):
        text = f"text {number}".encode()
        page.locator("input[type=file]").set_input_files({"name": "text.txt", "mimeType": "text/plain", "buffer": text})
        with page.expect_download() as download:
            page.get_by_role("button", name="Download in capitals").click()
        received = Path(download.value.path()).read_bytes()
        require(received == text.upper(), f"the upload {text!r} came back as {received!r}")


def gradio(chromium: browser.Browser, link: str) -> None:
    pages = [chromium.open_link(chromium.profile(), link) for _ in range(2)]
    for count in range(1, 4):
        for page in pages:
            page.get_by_role("button", name="Count").click()
            page.wait_for_function("count => document.querySelector('textarea, input[type=text]').value === count", arg=str(count))


MCP_OUTPUT = "".join(f"{revision} {result}\n" for revision in ["2025-11-25", "2026-07-28"] for result in [12, 22, 42])

# Prints the status of three APIs and of a pull, for a key with `--allow inference`.
OLLAMA_STATUSES = """
for path in v1/chat/completions v1/responses v1/messages api/pull; do
    curl -so /dev/null -w '%{http_code} ' https://api.example.com/$path --oauth2-bearer $CHAT_KEY \\
        --json '{"model": "tiny", "input": "Hi", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 5, "max_output_tokens": 5}'
done
"""

CHECKS = {
    "llama.cpp": Check(
        ["llama", "model"],
        {"openai_client.py": r"\Asmollm2.gguf .*Paris", "anthropic_client.py": r"(?s)\Asmollm2.gguf .*[A-Za-z]{2}"},
        served="stop processing",
    ),
    "Ollama": Check(
        ["ollama", "model"],
        {"Client": r"(?s)^tiny:latest .*Paris.*200 200 200 403 \Z"},
        served=r'POST +"/(api/generate|v1/)',
        users=1,
        client=OLLAMA_STATUSES,
    ),
    "Ray": Check(["ray"], {"Client": r"^\[40, 42\]$"}, users=1),
    # The four users fill all slots, so the TypeScript clients continue only if their closed sessions are preempted.
    "MCP": Check(
        ["npm"],
        {"client.py": MCP_OUTPUT, "client.mjs": MCP_OUTPUT},
        served='POST /mcp HTTP/1.1" 200',
        users=4,
        operator="pontoon version set tools/v1 --slots 2",
    ),
    "JupyterLab": Check(in_browser=jupyter, served="Kernel started"),
    "marimo": Check(in_browser=marimo),
    "Streamlit": Check(in_browser=streamlit, leaves_sessions=True),
    "Gradio": Check(outputs={"client.py": r"\['1', '2', '3'\]"}, in_browser=gradio),
    "Socket.IO": Check(outputs={"client.py": r"\['said', 'hello'\] websocket"}, served=r"WebSocket /socket.io/"),
    "y-websocket": Check(["npm"], {"client.mjs": r'\A(\[\["ada","bob"\],\["ada","bob"\]\]\n){6}\Z'}, leaves_sessions=True),
    "MLServer": Check(["mlserver"], {"grpc_client.py": r"\[42\]", "Client": r'"data":\[42\]'}, served="/infer"),
    # Two of the four users wait for a slot.
    "OpenEnv": Check(["openenv"], {"client.py": r"^3$"}, served="WebSocket /ws", users=4),
}


def run(deployment: Deployment, section: Section, check: Check) -> None:
    deployment.operate(section.blocks["Operator"] + check.operator)
    deployment.start_workers(section)
    clients = {label for label in section.blocks if "client" in label.lower()}
    require(clients == check.outputs.keys(), f"the page has the clients {clients}, and the check has {set(check.outputs)}")
    require(("Link" in section.blocks) == bool(check.in_browser), "the page and the check disagree about a link")
    if check.in_browser:
        with browser.start(deployment) as chromium:
            check.in_browser(chromium, section.blocks["Link"])

    deployment.create_home(CLIENT, section.files())
    for _ in range(ROUNDS_MAX):
        for label, pattern in check.outputs.items():
            with ThreadPoolExecutor(check.users) as pool:
                for output in pool.map(deployment.run_client, [section] * check.users, [label] * check.users, [check.client] * check.users):
                    require(re.search(pattern, output, re.MULTILINE), f"{label} printed {output!r}, which lacks {pattern!r}")
        if all(re.search(check.served, log) for log in deployment.worker_logs()):
            break
    else:
        require(False, f"a worker has served no client: its log lacks {check.served!r}")
    if check.leaves_sessions:
        sessions = deployment.rows("session")
        require(len({row["worker_id"] for row in sessions}) == len(WORKERS), f"a worker has none of the sessions {sessions}")
