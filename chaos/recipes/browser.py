"""Chromium, as users who open links."""

import contextlib
import shutil
from collections.abc import Iterator
from typing import Any

from deployment import TIMEOUT, Deployment, require, shell


class Browser:
    def __init__(self, chromium: Any, deployment: Deployment) -> None:
        self.chromium, self.deployment = chromium, deployment

    def profile(self) -> Any:
        """A Playwright context with its own cookies. Chromium has no option for another CA."""
        context = self.chromium.new_context(ignore_https_errors=True)
        context.set_default_timeout(TIMEOUT * 1000)
        return context

    def create_link(self, command: str) -> str:
        """The link that an operator's command prints."""
        return shell(command, self.deployment.base).strip()

    def open_link(self, profile: Any, command: str) -> Any:
        """Opens a new link, and returns the page."""
        return self.open(profile, self.create_link(command))

    def open(self, profile: Any, link: str) -> Any:
        page = profile.new_page()
        response = page.goto(link)
        require(response.ok, f"the link leads to status {response.status}")
        require("pontoon-token" not in page.url, "the token stays in the address bar")
        return page


@contextlib.contextmanager
def start(deployment: Deployment) -> Iterator[Browser]:
    # The process outside the namespaces imports this module too, and has no Playwright.
    from playwright.sync_api import sync_playwright  # type: ignore[import-not-found]

    with sync_playwright() as playwright:
        yield Browser(playwright.chromium.launch(executable_path=shutil.which("chromium")), deployment)
