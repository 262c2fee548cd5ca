"""Tests in Chromium that a link's cookie authenticates its function's own pages, and none of another function.

Both hosts belong to one site, so `SameSite` doesn't separate them: the browser sends the cookie, and the node must ignore it.
"""

import json
from pathlib import Path
from typing import Any

import browser
from deployment import Deployment, require
from page import Section
from programs import HERE

COOKIE = "__Host-pontoon-token"

# Functions of a URL that make one request each.
REQUESTS = {
    "fetch": "fetch(url, {credentials: 'include'}).catch(() => {})",
    "fetch-no-cors": "fetch(url, {credentials: 'include', mode: 'no-cors', method: 'POST', body: 'x'}).catch(() => {})",
    "fetch-preflight": "fetch(url, {credentials: 'include', method: 'PUT', headers: {'x-custom': '1'}}).catch(() => {})",
    "image": "new Image().src = url",
    "iframe": "document.body.append(Object.assign(document.createElement('iframe'), {src: url}))",
    # Last, because it leaves the page.
    "form": "document.body.appendChild(Object.assign(document.createElement('form'), {action: url, method: 'POST'})).submit()",
}

WEBSOCKET = """url => new Promise(resolve => {
    const socket = new WebSocket(url.replace('https:', 'wss:'));
    socket.onopen = () => { socket.close(); resolve(true); };
    socket.onerror = () => resolve(false);
})"""


def send_all(page: Any, base: str, is_own: bool) -> None:
    require(page.evaluate(WEBSOCKET, f"{base}/websocket") == is_own, f"the WebSocket to {base} has the wrong result")
    # Playwright's own events omit responses that the browser withholds from the page.
    devtools = page.context.new_cdp_session(page)
    urls: dict[str, str] = {}
    cookies: dict[str, str] = {}
    statuses: dict[str, int] = {}

    def sent(event: Any) -> None:
        if event["request"]["method"] != "OPTIONS":
            urls[event["request"]["url"]] = event["requestId"]

    devtools.on("Network.requestWillBeSent", sent)
    devtools.on("Network.requestWillBeSentExtraInfo", lambda event: cookies.update({event["requestId"]: json.dumps(event["headers"])}))
    devtools.on("Network.responseReceivedExtraInfo", lambda event: statuses.update({event["requestId"]: event["statusCode"]}))
    devtools.send("Network.enable")
    for name, code in REQUESTS.items():
        url = f"{base}/{name}"
        page.evaluate(f"url => {{ {code}; }}", url)
        for _ in range(300):
            if urls.get(url) in statuses and urls[url] in cookies:
                break
            page.wait_for_timeout(100)
        else:
            require(False, f"{url} got no response")
        require(COOKIE in cookies[urls[url]], f"the browser sent no cookie to {url}, so this tests nothing")
        require(statuses[urls[url]] == (200 if is_own else 401), f"{url} got status {statuses[urls[url]]}")


def run(deployment: Deployment) -> None:
    for port, name in enumerate(["first", "sibling"], 8000):
        deployment.operate(f"pontoon publish {name} --slots 50 --forward-credentials")
        sidecar = f"pontoon sidecar --worker 127.0.0.1:{port} -- python {HERE}/recorder.py {port}"
        deployment.start_workers(Section(False, {"Each worker": sidecar}))

    with browser.start(deployment) as chromium:
        profile = chromium.profile()
        own, sibling = (chromium.open_link(profile, f"pontoon link {name}") for name in ["first", "sibling"])
        origin = own.url.rstrip("/")
        tokens = [cookie["value"] for cookie in profile.cookies() if cookie["name"] == COOKIE]
        require(len(tokens) == 2 and "overwritten" not in tokens, "a worker has overwritten the cookie")
        require(COOKIE not in own.evaluate("document.cookie"), "the page can read the cookie")
        send_all(sibling, f"{origin}/foreign", is_own=False)
        send_all(own, f"{origin}/own", is_own=True)
        stranger = chromium.profile().new_page().goto(origin)
        require(stranger.status == 401 and "text/html" in stranger.headers["content-type"], "a browser without the cookie gets no error page")

    logs = "".join(deployment.worker_logs())
    paths = {json.loads(line.removeprefix("request "))["path"] for line in logs.splitlines() if line.startswith("request ")}
    require(not any(path.startswith("/foreign") for path in paths), f"the worker has received {sorted(paths)}")
    require(paths >= {f"/own/{name}" for name in [*REQUESTS, "websocket"]}, f"the worker has only received {sorted(paths)}")
    require(COOKIE not in logs, "a worker has received the cookie")
    require(not any(token in logs + Path("node.log").read_text() for token in tokens), "a token has reached a worker or a log")
