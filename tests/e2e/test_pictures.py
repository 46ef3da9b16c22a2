"""The docs' pictures of the page show a real swarm. They are renewed with:

RENEW_PICTURES=1 bin/test --slow tests/e2e/test_pictures.py
"""

import json
import os
import re
import shutil
import signal
import struct
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from p2prl.api.client import Daemon
from p2prl.runtime.paths import Home

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.slow]
DOCS = Path(__file__).parents[2] / "docs"
SLOW_MS = 60_000
VERSIONS = 30  # the first evaluation after that of version 0 is of version 25
LOOKS = {  # file: size of the screen, colours, the page's background
    "page.png": ((1200, 900), "light", "rgb(251, 251, 249)"),
    "page-phone.png": ((390, 844), "light", "rgb(251, 251, 249)"),
    "page-dark.png": ((1200, 900), "dark", "rgb(21, 23, 26)"),
}
CURVES = [
    "Held-out reward",
    "Groups without signal",
    "Completion length",
    "Truncated completions",
    "Entropy",
    "KL divergence",
    "Effective sample size",
    "Staleness",
    "Learning rate",
]


def test_the_page_of_a_real_swarm_on_three_screens(make_node, tmp_path: Path) -> None:
    folder = DOCS if os.environ.get("RENEW_PICTURES") else tmp_path
    first = make_node("first").start()
    first.wait(lambda: first.status().get("swarm", {}).get("addresses"), "addresses")
    second = make_node("second").start("--join", first.status()["swarm"]["addresses"][0], "--role", "rollout")
    first.wait(lambda: first.step() >= VERSIONS, f"version {VERSIONS}", 400)
    daemon = Daemon.find(Home.locate(first.home))
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"]
        )
        page = browser.new_page()
        page.set_default_timeout(SLOW_MS)
        page.goto(f"{daemon.url}/login#{json.loads(daemon.post('/api/v1/login-code'))['code']}")
        for name, ((width, height), colours, background) in LOOKS.items():
            page.emulate_media(color_scheme=colours)
            page.set_viewport_size({"width": width, "height": height})
            page.goto(daemon.url)
            expect(page.locator(".plot canvas")).to_have_count(4, timeout=SLOW_MS)
            expect(page.locator("#example pre").first).to_be_visible(timeout=SLOW_MS)
            expect(page.locator("#usage")).to_contain_text("B of", use_inner_text=True, timeout=SLOW_MS)
            expect(page.locator("#loading")).to_be_hidden(timeout=SLOW_MS)
            expect(page.locator("body")).to_have_css("background-color", background)
            page.screenshot(path=folder / name)
            size = struct.unpack(">II", (folder / name).read_bytes()[16:24])
            assert size == (width, height) and (folder / name).stat().st_size > 20_000
        page.click("nav a[href='#training']")
        expect(page.locator(".charts h2")).to_contain_text(CURVES, timeout=SLOW_MS)
        page.click("nav a[href='#peers']")
        peer = page.locator("#peers tbody tr").nth(1)
        expect(peer).to_contain_text(re.compile(r"online, direct\s*rollouts\s+CPU\s+[\d,]+ tokens/s"), timeout=SLOW_MS)
        os.killpg(second.process.pid, signal.SIGHUP)  # as a closed terminal does
        assert second.process.wait(60) == 0
        expect(peer).to_contain_text(re.compile(r"left \d+ s ago.* [1-9][\d,]* groups", re.DOTALL), timeout=SLOW_MS)
        assert first.status()["swarm"]["num_nodes"] == 1
        page.get_by_role("button", name="Remove members").click()
        page.locator("#members input").uncheck()
        page.get_by_role("button", name="Replace the invite", exact=True).click()
        expect(peer).to_contain_text("removed", timeout=SLOW_MS)
        expect(page.locator("#removed")).to_contain_text(peer.locator("button").inner_text())
        first.process.send_signal(signal.SIGSTOP)  # as Ctrl-Z does
        expect(page.locator("#banner")).to_contain_text("does not answer", timeout=SLOW_MS)
        first.process.send_signal(signal.SIGCONT)
        expect(page.locator("#banner")).to_have_text("", timeout=SLOW_MS)
        browser.close()
    assert all((DOCS / name).is_file() for name in LOOKS)
