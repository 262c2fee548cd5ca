"""An OpenAI-compatible worker with slow streams, and a client that calls it without pause.

    load.py worker PORT
    load.py client STOP-FILE      streams until that file exists, at least once; exits with 1 if a call has failed
"""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

TOKENS = 20
TOKEN_SECONDS = 0.1
CLIENTS = 3
CLIENT_SECONDS_MAX = 900


class Worker(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
        token = json.dumps({"choices": [{"index": 0, "delta": {"content": "x"}}]})
        for data in [token] * TOKENS + ["[DONE]"]:
            time.sleep(TOKEN_SECONDS)
            event = f"data: {data}\n\n".encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
        self.wfile.write(b"0\r\n\r\n")


def stream_until(stop: Path) -> list[bool]:
    """Whether each stream was complete."""
    from openai import OpenAI  # type: ignore[import-not-found]

    # A retry would hide the error: it begins with `time.sleep`, which fails under libfaketime 0.9.10.
    completions, results = OpenAI(max_retries=0).chat.completions, list[bool]()
    deadline = time.monotonic() + CLIENT_SECONDS_MAX
    while not results or not (stop.exists() or time.monotonic() > deadline):
        try:
            parts = completions.create(model="llm", messages=[{"role": "user", "content": "Hi"}], stream=True)
            results.append("".join(part.choices[0].delta.content or "" for part in parts) == "x" * TOKENS)
        except Exception as error:  # noqa: BLE001 - the HTTP library's errors pass through a stream unwrapped
            print(f"a call failed: {error!r}, caused by {error.__cause__!r}", flush=True)
            results.append(False)
    return results


def main() -> int:
    role, argument = sys.argv[1:]
    if role == "worker":
        ThreadingHTTPServer(("127.0.0.1", int(argument)), Worker).serve_forever()
    with ThreadPoolExecutor(CLIENTS) as pool:
        results = [result for some in pool.map(stream_until, [Path(argument)] * CLIENTS) for result in some]
    print(f"{results.count(False)} of {len(results)} streams failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
