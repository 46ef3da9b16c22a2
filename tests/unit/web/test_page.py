"""The page in a real Chromium: it shows what the node has confirmed, changes nothing by accident, and text stays text."""

import asyncio
import contextlib
import re
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import pytest_asyncio
from PIL import Image
from playwright.async_api import Browser, Page, Route, async_playwright, expect

from p2prl.config.limits import Limits
from p2prl.core.pause import NOT_NEEDED
from p2prl.data import pictures
from p2prl.errors import StoreError
from p2prl.telemetry import figures
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.status import (
    GivenStatus,
    GpuUsage,
    HealthItem,
    PeerRow,
    RateStatus,
    StateStatus,
    StepRow,
    TrainingStatus,
    Usage,
    encode,
    rfc3339,
)
from p2prl.web.swarm_page import make_page
from tests.factories import identity
from tests.unit.web.nodes import HOSTILE, STARTED_AT, TOKEN, Served, served, status
from tests.unit.web.test_swarm_page import swarm

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
SLOW_MS = 30_000
PHONE = {"width": 390, "height": 800}
RECORD_DRAWING = """() => {
  window.drawn = [];
  for (const name of ['fillText', 'lineTo']) {
    const draw = CanvasRenderingContext2D.prototype[name];
    CanvasRenderingContext2D.prototype[name] = function (...values) {
      if (!this.canvas.isConnected) drawn.push(name === 'fillText' ? values[0] : name);
      draw.apply(this, values);
    };
  }
}"""
expect.set_options(timeout=SLOW_MS)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"]
        )
        yield browser
        await browser.close()


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser) -> AsyncIterator[Page]:
    page = await browser.new_page(viewport={"width": 1200, "height": 900}, has_touch=True, timezone_id="UTC")
    page.set_default_timeout(SLOW_MS)
    yield page
    await page.close()


@contextlib.asynccontextmanager
async def unanswered(page: Page, routes: str = "*") -> AsyncIterator[None]:
    """Let requests wait until the end of the block, as a busy or suspended node does."""
    is_over = asyncio.Event()

    async def hold(route: Route) -> None:
        await is_over.wait()
        await route.continue_()

    await page.route(f"**/api/v1/{routes}", hold)
    try:
        yield
    finally:
        is_over.set()


def announce(node: Served, **over: object) -> None:
    node.node.status = status(**over)
    node.ring.publish("status", encode(node.node.status))


async def painted(page: Page) -> None:
    await page.evaluate("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")


def complaints_of(page: Page) -> list[str]:
    """Return a list that fills with refused loads, errors, violations of the policy and dialogs."""
    found: list[str] = []
    page.on("console", lambda message: found.append(message.text) if message.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: found.append(str(error)))
    page.on("dialog", lambda dialog: found.append(dialog.message))
    return found


async def log_in(page: Page, node: Served) -> None:
    reply = await page.context.request.post(
        f"{node.url}/api/v1/login-code", headers={"Authorization": f"Bearer {TOKEN}"}
    )
    await page.goto(f"{node.url}/login#{(await reply.json())['code']}")
    await expect(page.locator("#name")).to_have_text("quiet-otter")


async def check_on_a_phone(page: Page) -> None:
    """Fail when the page is wider than a phone's screen."""
    await page.set_viewport_size(PHONE)
    async with asyncio.timeout(SLOW_MS / 1000):  # plots follow a moment later
        while await page.evaluate("document.documentElement.scrollWidth") > 390:
            await page.wait_for_timeout(50)
    await page.set_viewport_size({"width": 1200, "height": 900})


def step(number: int) -> StepRow:
    metrics = {"loss": 0.1, "ess_ratio": 0.9, "lr_multiplier": 0.8}
    return StepRow(
        step=number,
        version=f"1.{number}.deadbeef",
        reward_mean=0.8,
        num_groups=32,
        at=STARTED_AT,
        wall_s=0.5,
        metrics=metrics,
    )


async def test_every_page_works_under_the_policy_with_hostile_names(page: Page, monkeypatch) -> None:
    added = figures.Figure("novelty", "Novelty", "share", "How new the answers are.", "%")
    monkeypatch.setattr(figures, "FIGURES", (*figures.FIGURES, added))
    async with served(EventBuffer()) as node:
        complaints = complaints_of(page)
        node.node.step_rows.append(step(41))
        weights = msgspec.structs.replace(node.node.weights(), best=("1.9.cafecafe", 0.9))
        node.node.weights = lambda: weights
        await log_in(page, node)
        assert "login" not in page.url
        await expect(page.locator("#state")).to_have_text("working")
        await expect(page.locator("main")).to_contain_text("enable NTP")
        await expect(page.locator(".plot canvas")).to_have_count(4)
        await expect(page.locator("#progress h2")).to_have_text(f"Learns to add numbers. {HOSTILE}")
        await expect(page.locator("#example pre").first).to_have_text(f"2 + 2 = {HOSTILE}")
        await expect(page.locator("#gave")).to_contain_text("1,157 groups, 12.9% of all")
        await expect(page.locator("#achievement")).to_contain_text("Since you joined, the model has improved.")
        await expect(page.locator("#achievement pre")).to_have_text([HOSTILE, "5", "4"])
        await expect(page.locator("#gave")).to_contain_text("9 compared but not kept, 50 not used yet, 3 grew too old")
        await expect(page.get_by_role("img", name="Reward by step")).to_be_visible()
        await check_on_a_phone(page)

        await page.click("nav a[href='#peers']")
        await expect(page.locator("#learners td")).to_contain_text(["25.0%", "660", "2 of 5"])
        await expect(page.locator("td.text").first).to_contain_text(HOSTILE)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)

        await page.click("nav a[href='#training']")
        await expect(page.locator("#steps tbody tr")).to_have_count(1)
        node.ring.publish("step", step(42))
        await expect(page.locator("#steps tbody tr").first).to_contain_text("1.42.deadbeef")
        with_values = [
            "Reward",
            "Held-out reward",
            "Reward on longer sums",
            "Learning rate",
            "Novelty",
            f"Reward: {HOSTILE}",
        ]
        await expect(page.locator(".charts h2")).to_have_text(with_values)
        await expect(page.locator("#changes")).to_contain_text(HOSTILE)
        await expect(page.locator("section", has_text="Novelty")).to_contain_text("How new the answers are.")
        await check_on_a_phone(page)

        await page.click("nav a[href='#answers']")
        await expect(page.locator(".group pre").first).to_have_text(f"2 + 2 = {HOSTILE}")
        await expect(page.locator(".group li")).to_have_count(2)
        await expect(page.locator(".group li").last).to_contain_text("expected 4, 1 token, truncated")
        await expect(page.locator(".episode dt")).to_have_text(["Turn 1", "Result", "Turn 2"])
        await expect(page.locator(".group li sup")).to_have_text(["41", "42"])
        assert await page.locator("pre:has(sup)").text_content() == f"it is 41{HOSTILE}42"
        await page.fill("#ask [name=beside]", "0")
        await page.click("#ask button")
        await expect(page.locator(".pairs h2 code")).to_have_text(["1.0.cafecafe", "1.41.cafecafe"])
        await check_on_a_phone(page)
        await page.fill("#ask [name=peer]", "nobody")
        await page.select_option("#ask select", "worst")
        await page.click("#ask button")
        await expect(page.locator("main")).to_contain_text("no peers have a name")
        assert node.node.asked[-1] == ("worst", None, "nobody", "", 8)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)

        await page.click("nav a[href='#weights']")
        await expect(page.locator("#versions tbody tr")).to_have_count(14)
        await expect(page.locator("#versions tbody tr").last).to_contain_text(
            re.compile("1.9.cafecafe.*the best", re.S)
        )
        newest = page.locator("#versions tbody tr").first
        await expect(newest).to_contain_text("changes since step 41: 1.1 MB, 0.42%")
        await expect(page.locator("#versions tbody tr").nth(2)).to_contain_text("whole model: 269.1 MB")
        await expect(page.locator("#versions tbody tr").nth(12)).to_contain_text("(not here)")
        await expect(page.locator("main")).to_contain_text(
            re.compile(r"1\.44\.deadbeef: 1 of 3 files,\s+3.0 kB of 4.0 kB")
        )
        await expect(page.locator("#fetches tbody tr")).to_have_text(
            re.compile(r"1\.43\.deadbeef\s*whole model\s*120\.0 MB of 269\.1 MB.*3\.1 MB/s\s*2 peers", re.S)
        )
        await expect(page.locator("meter").first).to_have_attribute("value", "3000")
        await expect(page.locator(".plot canvas")).to_have_count(2)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)

        await page.click("nav a[href='#logs']")
        await expect(page.locator(".log li")).to_have_count(2)
        await expect(page.locator(".log li").last).to_contain_text("<img src=x")
        await page.fill("#filter", "group done")
        await expect(page.locator(".log li")).to_have_count(1)
        node.ring.publish("log", node.node.logs("info", "rollout", 0, 1)[0])
        await expect(page.locator(".log li")).to_have_count(2)
        await check_on_a_phone(page)
        assert complaints == []


async def test_a_pause_takes_any_length_and_a_double_tap_does_not_undo_it(page: Page) -> None:
    await page.set_viewport_size(PHONE)
    async with served() as node:
        await log_in(page, node)
        dialog = page.get_by_role("dialog")
        button = page.locator("#pause")
        await button.dblclick()
        await dialog.get_by_role("textbox").fill("soon")
        await page.keyboard.press("Enter")
        await expect(dialog.get_by_role("alert")).to_contain_text("'soon' is not a valid duration")
        assert node.node.set == Limits()
        await dialog.get_by_role("textbox").fill("2h 10m")
        await page.keyboard.press("Enter")
        await expect(button).to_have_text("Resume")
        await expect(button).to_be_focused()
        assert node.node.set.paused_until == STARTED_AT + 7800

        box = await button.bounding_box()
        touch = await page.context.new_cdp_session(page)
        now = time.time()
        for began_at in (now, now + 0.45):  # The second tap comes when the button pauses again.
            for kind, points in (("touchStart", [{"x": box["x"] + 20, "y": box["y"] + 20}]), ("touchEnd", [])):
                await touch.send(
                    "Input.dispatchTouchEvent", {"type": kind, "touchPoints": points, "timestamp": began_at}
                )
            await expect(button).to_have_text("Pause")
        await painted(page)
        assert await dialog.count() == 0 and node.node.set == Limits()

        await button.press("Enter")
        await dialog.get_by_role("button", name="Until I resume").press("Enter")
        await expect(page.locator("#why")).to_have_text("Your pause lasts until you resume it.")
        await page.press("nav a[href='#weights']", "Enter")
        await page.press(".skip", "Enter")
        await expect(page.locator("main")).to_be_focused()
        assert page.url.endswith("#weights")


async def test_a_limit_shows_what_the_node_has_saved_and_a_mistake_stays_at_its_field(page: Page) -> None:
    await page.set_viewport_size(PHONE)
    async with served() as node:
        await log_in(page, node)
        dialog = page.get_by_role("dialog")
        traffic = page.get_by_role("button", name="Traffic a day")
        battery = page.get_by_label("Pause on battery")
        await expect(page.locator("#example")).to_be_visible()
        for key in ("ArrowDown", "ArrowRight", "End", "Enter", "ArrowDown", "ArrowRight", "Enter"):
            await (page.keyboard if await dialog.count() else traffic).press(key)
        await dialog.get_by_role("textbox").fill("5")
        await page.keyboard.press("Enter")
        await expect(dialog.get_by_role("alert")).to_contain_text("'5' has no unit")
        await expect(dialog.get_by_role("alert")).to_be_in_viewport(ratio=0.99)
        await page.keyboard.press("Escape")
        await expect(traffic).to_contain_text("No limit")
        assert node.node.set == Limits()

        await traffic.click()
        await expect(dialog.get_by_role("textbox")).to_have_value("")
        await expect(dialog.get_by_role("alert")).to_have_count(0)
        await dialog.get_by_role("button", name="2 GB").click()
        await expect(traffic).to_contain_text("2 GB")
        await expect(traffic).to_be_focused()
        await page.get_by_role("button", name="Working hours").click()
        await dialog.get_by_role("textbox").fill("22:00-7:00")
        await page.keyboard.press("Enter")
        await expect(page.locator("#limits")).to_contain_text("the node works")

        async with unanswered(page, "limits"):
            await battery.dblclick()
            await expect(page.locator("#battery")).to_contain_text("Waiting for the node")
            await expect(battery).to_be_checked()
        await expect(battery).not_to_be_checked()
        assert node.node.set == Limits(daily_traffic="2GB", hours="22:00-7:00", battery="work")

        why = "it has reached your traffic limit"
        announce(node, state=StateStatus(now="paused", reasons=("traffic",), why=why, until=rfc3339(STARTED_AT)))
        await expect(page.locator("#why")).to_contain_text(re.compile("resumes on Monday,? 21 September at 14:13"))
        await page.locator(".cause").click()
        await expect(dialog.locator("[aria-current]")).to_have_text("2 GB")
        await page.keyboard.press("Escape")
    await battery.click()
    await expect(page.locator("#battery")).to_contain_text("has not confirmed")
    await expect(battery).not_to_be_checked()


async def test_a_removed_member_is_named_and_the_old_invite_is_not_copied_again(page):
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    async with served() as node:
        kept, removed = node.node.members().members

        async def peers():
            return [PeerRow(peer_id=removed, name="bob", is_removed=bool(node.node.removed))]

        node.node.peers = peers
        await log_in(page, node)
        await page.click("nav a[href='#peers']")
        await page.get_by_role("button", name="Remove members").click()
        await page.locator("#members input").last.uncheck()
        await page.get_by_role("button", name="Replace the invite", exact=True).click()
        await expect(page.locator("#removed")).to_have_text(f"Removed: {HOSTILE}.")
        await expect(page.locator("#peers .presence")).to_have_text(["this node", "removed"])
        assert ((kept,), (removed,)) in node.node.asked

        await page.click("nav a[href='#overview']")
        await page.get_by_role("button", name="Invite").click()
        await expect(page.locator("#invite button")).to_have_text("Copied")
        await expect(page.locator("main")).to_have_attribute("aria-busy", "false")
        node.node.revoke((), (kept,))  # as in another tab
        await page.click("#invite button")
        await expect(page.locator("#invite pre")).to_contain_text(node.node.invite())
        await expect(page.locator("#invite button")).to_have_text("Copied")
        assert await page.evaluate("navigator.clipboard.readText()") == f"bin/p2prl run '{node.node.invite()}'"
        announce(node, state=StateStatus(now="working", reasons=("not_member",)))
        await expect(page.locator("#state")).to_have_text("not a member")


async def test_a_resting_node_a_helper_and_cards_are_shown_as_they_are(page):
    cards = (
        GpuUsage(name="RTX 4090", busy_share=0.5, memory_bytes=9 * 10**9, total_memory_bytes=24 * 10**9, watts=310.4),
        GpuUsage(name="GB10"),
    )

    async def usage():
        return Usage(num_cpus=8, total_memory_bytes=10**9, gpus=cards)

    async def peers():
        return [PeerRow(peer_id=identity(3).peer_id, name="carl", role="full", work="gradients")]

    async with served() as node:
        node.node.usage = usage
        node.node.peers = peers
        node.node.status = status(
            state=StateStatus(now="paused", reasons=(NOT_NEEDED.code,), why=NOT_NEEDED.why),
            given=GivenStatus(helper="accepted"),
            training=TrainingStatus(speed_up=0.1),
        )
        await log_in(page, node)
        await expect(page.locator("#state")).to_have_text("resting")
        await expect(page.locator("#pause")).to_have_text("Pause")
        await expect(page.locator("#helper")).to_contain_text("You are a helper")
        figures_of_cards = ["RTX 4090 50.0% 9.0 GB of 24.0 GB", "310 W", re.compile(r"GB10\s+-\s*$")]
        await expect(page.locator("#usage .facts > div")).to_contain_text(figures_of_cards)
        await check_on_a_phone(page)
        await page.click("nav a[href='#peers']")
        await expect(page.locator("#peers td.text")).to_contain_text(["quiet-otter resting", "carl helper"])
        await expect(page.locator(".tiles")).not_to_contain_text("as fast")
        announce(node, training=TrainingStatus(speed_up=2.5))
        await expect(page.locator(".tiles")).to_contain_text("up to 2.5 times the groups that teach")
        await page.get_by_label("Find a peer").fill("nobody")
        await expect(page.locator("main")).to_contain_text("No node has that name")


async def test_more_answers_and_new_log_lines_leave_the_reader_in_place(page):
    async with served() as node:
        (group,) = (reading := await node.node.answers("newest", None, "", "", 8, None)).groups
        line = node.node.logs("info", "rollout", 0, 1)[0]

        async def answers(limit, **_):
            newest = 100 + limit // 8  # The run goes on meanwhile.
            groups = (msgspec.structs.replace(group, version=str(newest - age)) for age in range(limit))
            return msgspec.structs.replace(reading, groups=tuple(groups))

        node.node.answers = answers
        node.node.logs = lambda limit, **_: [msgspec.structs.replace(line, event=f"line {n}") for n in range(limit)]
        await log_in(page, node)
        await page.click("nav a[href='#answers']")
        await page.locator("#more").scroll_into_view_if_needed()
        last = page.locator(".group", has=page.get_by_text("94", exact=True))
        place = await last.bounding_box()
        await page.click("#more")
        await expect(page.locator(".group")).to_have_count(16)
        assert await last.bounding_box() == place
        await page.fill("#ask [name=step]", "9" * 17)
        await page.keyboard.press("Enter")
        assert await page.locator("#ask :invalid").get_attribute("name") == "step"
        assert await page.locator(".group").count() == 16

        await page.click("nav a[href='#logs']")
        await expect(page.get_by_text("line 499 ")).to_be_in_viewport()
        await page.locator(".log").evaluate("list => { list.scrollTop = 0; }")
        await expect(page.get_by_role("button", name="To the newest")).to_be_enabled()
        node.ring.publish("log", msgspec.structs.replace(line, event="the newest line"))
        announce(node, state=StateStatus(now="draining"))
        await expect(page).to_have_title(re.compile("draining"))
        await expect(page.get_by_text("line 0 ")).to_be_in_viewport()
        await page.get_by_role("button", name="To the newest").click()
        await expect(page.get_by_text("the newest line")).to_be_in_viewport()
        await page.fill("#filter", "no such words")
        await expect(page.locator("main")).to_contain_text("None of the last lines matches")


async def test_the_founder_accepts_all_who_offer_and_revokes_a_barred_helper(page):
    async with served() as node:
        complaints = complaints_of(page)
        await log_in(page, node)
        await page.click("nav a[href='#peers']")
        await page.get_by_role("button", name="Accept or revoke helpers").click()
        await page.get_by_role("button", name="Tick all offers").click()
        await page.locator("#helpers input").first.uncheck()
        await check_on_a_phone(page)
        await page.get_by_role("button", name="Sign the list").click()
        await expect(page.locator("#helpers form")).to_have_count(0)
        barred, offered, _ = (row.peer_id for row in node.node.helpers().helpers)
        assert ((offered,), (barred,)) in node.node.asked and complaints == []


async def test_a_hundred_peers_fit_one_screen_of_a_phone(page):
    kinds = (
        [{"work": "rollouts and gradients"}] * 15
        + [{"tokens_per_s": 300}] * 30
        + [{"checked": (0, 10)}] * 40
        + [{"role": "resting"}] * 10
        + [{"presence": "left"}] * 4
    )
    rows = [PeerRow(peer_id=f"id{number}", name=f"pc-{number}", **kind) for number, kind in enumerate(kinds)]

    async def peers():
        return [*rows, PeerRow(peer_id="id", name=HOSTILE)]

    await page.set_viewport_size(PHONE)
    async with served() as node:
        node.node.peers = peers
        node.node.status = status(
            given=GivenStatus(run_groups=1234, rank=(7, 60), today_bytes=3 * 10**9, active_s=9000)
        )
        complaints = complaints_of(page)
        await log_in(page, node)
        for text in ("1,234", "#7", "3.0 GB", "2.5 h"):
            await expect(page.get_by_text(text, exact=True)).to_be_in_viewport()
        await expect(page).to_have_title("working - p2prl quiet-otter")
        await page.click("nav a[href='#peers']")
        await expect(page.locator(".marks .mark")).to_have_count(101)
        await expect(page.locator("#crowd")).to_be_in_viewport(ratio=0.99)
        for text in ("leading: 1", "training: 15", "being checked: 40", "resting: 11", "away: 4"):
            await expect(page.locator("#crowd .legend")).to_contain_text(text)
        await page.get_by_title("pc-50: being checked").click()
        await expect(page.locator("#peers")).to_contain_text("id50")
        assert await page.locator("main img").count() == 0 and complaints == []


async def test_a_phone_shows_the_node_and_its_peers_without_scrolling(page):
    await page.set_viewport_size(PHONE)
    async with served() as node:
        lost = HealthItem(code="groups_lost", message="9 of 10 groups were too old", fix="use a faster line")
        node.node.status = status(
            state=StateStatus(now="working", is_idle=True), given=GivenStatus(use="unused"), health=(lost,)
        )
        await log_in(page, node)
        for text in (
            "waiting",
            "Pause",
            "Your work is not being used.",
            "What to do: use a faster line",
            "25.0%",
            "2.0 GB",
            "97.0%",
        ):
            await expect(page.get_by_text(text, exact=True).first).to_be_in_viewport()

        await page.click("nav a[href='#peers']")
        first = page.locator("#peers tbody tr").first.locator("td")
        await expect(first).to_contain_text(["online, direct", "24 GB GPU 480 tokens/s", "50.0% 5,000 groups"])
        await expect(first.nth(2)).to_be_in_viewport(ratio=0.99)
        await expect(page.locator("#peers .presence")).to_have_text(
            ["online, direct", "this node", "online, relayed", "left 5 min ago"]
        )
        await page.get_by_label("Sort by").select_option("staleness")
        # A tie, rounded as in the terminal.
        await expect(first).to_contain_text(["amber-fox", f"{0.0625:.1%}", "3 steps"])
        await page.get_by_role("button", name="amber-fox").click()
        await expect(page.locator("#peers dl")).to_contain_text("4.0 MB received")
        await page.get_by_label("Find a peer").fill("otter")
        await expect(page.locator("#peers tbody tr")).to_have_text([re.compile("this node")])

        alone = msgspec.structs.replace(node.node.status.swarm, no_leader="the last leader, ann, is offline")
        node.node.status = status(state=StateStatus(now="working", is_idle=True), swarm=alone)
        await page.reload()
        await expect(page.locator(".tiles")).to_contain_text("none online")
        await page.click("nav a[href='#overview']")
        await expect(page.locator("#state")).to_have_text("no leader")
        await expect(page.locator(".doing")).to_have_text("The last leader, ann, is offline.")

    points = [(step, step / 9000) for step in range(1, 9000)]
    await page.goto("about:blank")
    await page.set_content(
        make_page(swarm(steps=points, invite="p2prl://" + "a" * 300, members=[("n" * 64, "worker", "1%")]), 0)
    )
    await expect(page.get_by_role("link", name="Join this swarm")).to_be_in_viewport()
    await check_on_a_phone(page)


async def test_the_charts_share_cursor_zoom_smoothing_and_axis(page):
    async with served() as node:
        complaints = complaints_of(page)
        await log_in(page, node)
        await page.click("nav a[href='#training']")
        rate = page.locator(".charts section", has_text="Learning rate")
        await expect(rate.locator("b")).to_have_text("5.00e-7")
        await expect(page.locator(".charts")).to_contain_text("0.700 ± 0.020")
        await expect(rate.locator(".mark")).to_have_text("21")
        first = page.locator(".u-over").first
        await first.hover()
        await expect(page.locator(".legend .at")).to_have_text(["step 21"] * 5)
        await expect(rate.locator("b")).to_have_text("2.00e-6")

        await first.drag_to(first, source_position={"x": 5, "y": 50}, target_position={"x": 80, "y": 50})
        await expect(rate.locator(".mark")).to_be_hidden()
        await page.get_by_role("button", name="Whole run").click()
        await expect(rate.locator(".mark")).to_be_visible()

        pixels = "document.querySelector('canvas').toDataURL()"
        before = await page.evaluate(pixels)
        await page.get_by_label("Smoothing").press("End")
        await expect(page.locator(".sticky")).to_contain_text("0.99")
        assert await page.evaluate(pixels) != before
        await page.get_by_role("button", name="at the start").click()
        await expect(page.get_by_role("button", name="at the start")).to_have_attribute("aria-pressed", "false")
        await page.get_by_label("X axis").select_option("time")
        await expect(rate.get_by_role("img", name="Learning rate by time")).to_be_visible()
        assert complaints == []

        async def call(*words):
            return await page.evaluate(
                "async ([name, ...rest]) => (await import('/static/series.js'))[name](...rest)", list(words)
            )

        assert await call("smoothed", [3, None, 6, 100], 0.5, [3]) == [3, None, 5, 100]
        assert await call("tickLabels", [0.0039, 0.004, 0.0041], "%") == ["0.39%", "0.40%", "0.41%"]
        assert await call("tickLabels", [0, 2.5e-7, 5e-7], "") == ["0", "2.5e-7", "5.0e-7"]
        assert await call("axisRange", 1, 1, "%") == [0.9, 1]
        assert await call("timesOf", {"t": [0, 1, 2, 3], "at": [None, 5, 4, 6]}) == [5, 5, 5, 6]


async def test_another_swarm_is_chosen_and_this_one_left(page: Page) -> None:
    async with served() as node:
        await log_in(page, node)
        await expect(page.locator("#known option")).to_have_attribute("value", "sums@calm-eel")
        await page.fill("#swarm input", "sums")
        await page.press("#swarm input", "Enter")
        await expect(page.locator("[role=alert].bad")).to_have_text("no such swarm")
        await page.fill("#swarm input", "sums@calm-eel")
        await page.press("#swarm input", "Enter")
        await expect(page.locator("[role=alert].bad")).to_have_count(0)
        assert node.node.asked[-1] == ("sums@calm-eel",)
        page.once("dialog", lambda dialog: dialog.dismiss())
        await page.click("#search")
        page.once("dialog", lambda dialog: dialog.accept())
        await page.click("#search")
        await expect(page.locator(".found")).to_contain_text("3 nodes, step 7")
        assert node.node.asked.count(("search",)) == 1, "only with consent"
        async with page.expect_response("**/api/v1/join"):
            await page.click(".found button")
        assert node.node.asked[-1] == ("words@calm-eel",)
        async with page.expect_response("**/api/v1/stop"):
            page.once("dialog", lambda dialog: dialog.accept())
            await page.click("#leave")
        assert node.node.stopped == [60.0]
    await expect(page.locator("#banner")).to_contain_text("has left the swarm")


async def test_the_page_reports_a_suspended_node_a_lost_one_and_its_return(page: Page) -> None:
    banner = page.locator("#banner")
    await page.clock.install()
    async with served() as node:
        announce(node, given=GivenStatus(use="used"))
        await log_in(page, node)
        await expect(page.locator("#use")).to_have_text("Your work is used.")
        async with unanswered(page):
            await page.locator("#leave").scroll_into_view_if_needed()
            await page.clock.run_for(7000)
            assert "does not answer" in await banner.text_content()
            await expect(banner).to_be_in_viewport(ratio=0.99)
            await expect(page.locator("#state")).to_have_text("no answer")
            await expect(page.locator("#use")).to_have_text("")
        await expect(page.locator("#state")).to_have_text("working")
    await expect(banner).to_contain_text("does not answer")
    async with served(EventBuffer(first_id=10_000), node.port) as node:
        node.node.set = Limits(share="50%")
        await page.clock.run_for(4000)
        await expect(banner).to_have_text("")
        await expect(page.get_by_role("button", name="Share of the time")).to_contain_text("50%")


async def test_without_a_login_the_page_explains_how_and_with_one_a_used_link_does_no_harm(page: Page) -> None:
    async with served() as node:
        await page.goto(node.url)
        await expect(page.locator("#banner")).to_contain_text("p2prl web")
        await expect(page.locator("body")).not_to_contain_text("quiet-otter")
        await page.goto(f"{node.url}/login#wrong-code")
        await expect(page.locator("#banner")).to_contain_text(re.compile("login code is wrong"))
        await log_in(page, node)
        await page.goto(f"{node.url}/login#used-code")
        await expect(page.locator("#state")).to_have_text("working")


async def test_ones_part_and_an_answer_can_be_saved_as_pictures(page: Page, tmp_path: Path) -> None:
    async with served() as node:
        complaints = complaints_of(page)
        await log_in(page, node)
        await expect(page.get_by_role("img", name="Reward by step")).to_be_visible()
        await page.evaluate(RECORD_DRAWING)
        for number, (tab, link) in enumerate((("overview", "#gave .picture"), ("answers", ".group .picture >> nth=0"))):
            await page.click(f"nav a[href='#{tab}']")
            async with page.expect_download() as saved:
                await page.click(link)
            picture = tmp_path / f"{number}.png"
            await (await saved.value).save_as(picture)
            assert picture.read_bytes().startswith(b"\x89PNG") and picture.stat().st_size > 10_000
        drawn = await page.evaluate("drawn")
        assert (
            drawn[0].startswith("quiet-otter helps") and "Join the p2prl swarm addition: https://sums.example/" in drawn
        )
        assert "Reward on test tasks: 0.500 → 0.700" in drawn and drawn.count("lineTo") == 2
        assert not any("p2prl://" in text for text in drawn), "an invite may be a secret"
        assert complaints == []


async def test_the_leader_is_not_asked_again_for_an_example_until_the_next_evaluation(page: Page) -> None:
    async with served() as node:
        asked = []
        node.node.improvement = lambda: asked.append("no task has improved")
        await log_in(page, node)
        await expect(page.locator("#example")).to_be_visible()
        num_asked = len(asked)
        for _ in range(2):
            async with page.expect_response("**/api/v1/credit"):
                await page.evaluate("dispatchEvent(new Event('hashchange'))")
        assert len(asked) == num_asked > 0


async def test_a_page_that_is_left_open_does_not_grow(page: Page) -> None:
    """As in a week, in which each kind of event comes again and again and all pages are opened."""
    async with served() as node:
        await log_in(page, node)
        probe = await page.context.new_cdp_session(page)
        await probe.send("Performance.enable")
        sizes = []
        for number in range(500, 2001, 500):
            for event in range(number - 500, number):
                rates = RateStatus(rollout_tokens_per_s=event + 1)
                announce(node, rates=rates)
                node.ring.publish("step", encode(step(event)))
                if event % 50 == 0:  # the ring keeps the newest events alone
                    await painted(page)
            for tab in ("peers", "training", "answers", "weights", "logs", "overview"):
                await page.click(f"nav a[href='#{tab}']")
                await expect(page.locator("main")).to_have_attribute("data-page", tab)
            await expect(page.locator("#help")).to_contain_text(f"{number:,}")
            await expect(page.locator(".plot canvas")).to_have_count(4)
            await probe.send("HeapProfiler.collectGarbage")
            found = {each["name"]: each["value"] for each in (await probe.send("Performance.getMetrics"))["metrics"]}
            sizes.append((found["Nodes"], found["JSEventListeners"], found["JSHeapUsedSize"]))
        (nodes, listeners, heap), last = sizes[1], sizes[-1]
        assert last[0] <= nodes + 20 and last[1] <= listeners + 5 and last[2] <= heap + 2**19, sizes


async def test_a_visitor_on_a_phone_sees_whole_commands_and_copies_them(page, tmp_path):
    invite = "p2prl://" + "ab" * 60
    (tmp_path / "index.html").write_text(make_page(swarm(invite=invite), STARTED_AT))
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    await page.set_viewport_size(PHONE)
    await page.goto((tmp_path / "index.html").as_uri())
    assert await page.locator(".command").evaluate("box => box.scrollWidth <= box.clientWidth")
    await page.get_by_role("button", name="Copy").click()
    await expect(page.get_by_role("button")).to_have_text("Copied")
    assert await page.evaluate("navigator.clipboard.readText()") == f"bin/p2prl run {invite}"


async def test_runs_share_their_charts_and_a_first_score_is_shown_once(page: Page) -> None:
    async with served(EventBuffer()) as node:
        node.node.status = status(
            training=TrainingStatus(step=42, eval_base=0.125, eval_reward=0.125, eval_version="0")
        )
        complaints = complaints_of(page)
        await log_in(page, node)
        await expect(page.locator("#progress dd", has_text="0.125")).to_have_text("0.125 at version 0")
        await page.click("nav a[href='#runs']")
        await expect(page.locator(".plot canvas")).to_have_count(2)
        legend = [
            re.compile(rf"{name}\s+{value}")
            for name, value in [
                ("addition", 0.7),
                ("hasty", r"0.250\s+at step 30"),
                ("addition", 0.8),
                ("hasty", r"0.450\s+at step 30"),
            ]
        ]
        await expect(page.locator(".legend button")).to_have_text(legend)
        await expect(page.locator("#runs td")).to_contain_text(["0.625 at version 10", "0.250 at version 30"])
        await expect(page.locator("#settings td")).to_have_text(["reward.functions", "sum", "sum", HOSTILE])
        await expect(page.locator("#incomparable")).to_contain_text("reward.functions")
        await check_on_a_phone(page)
        assert not complaints and await page.locator("main img").count() == 0


async def test_the_report_shows_a_running_and_a_stopped_run_with_completions_as_text(page: Page) -> None:
    async with served(EventBuffer()) as node:
        complaints = complaints_of(page)
        await log_in(page, node)
        await page.click("nav a[href='#report']")
        await expect(page.locator("#verdict")).to_contain_text("best version here is 40")
        await expect(page.locator("#changes td")).to_have_text([HOSTILE, "0.300", "0.700", "0.056"])
        await expect(page.locator("#labels td")).to_have_text([HOSTILE, "9", "-", "25.0%", "50.0%"])
        await expect(page.locator("#findings .warn")).to_have_text(f"From step 20: {HOSTILE}.")
        await expect(page.locator("#findings code")).to_have_text("p2prl answers")
        await expect(page.locator("main pre")).to_have_text([HOSTILE] * 3)
        assert await page.locator("main img").count() == 0
        await check_on_a_phone(page)
        async with unanswered(page, "report*"):
            await page.select_option("#reported", "5b5b5b5b")
            await expect(page.locator("#loading")).to_be_visible()
            await expect(page.locator("#verdict")).to_have_count(0)
        await expect(page.locator("#verdict")).to_contain_text("has finished at version 30")
        await expect(page.locator("#findings")).to_contain_text("No problem")
        await expect(page.locator("#loading")).to_be_hidden()
        assert not complaints

        async def unreadable(run):
            raise StoreError("the store lacks a version")

        await page.click("nav a[href='#logs']")
        node.node.report = unreadable
        await page.click("nav a[href='#report']")
        await expect(page.locator("main [role=alert]")).to_contain_text("the store lacks a version")
        await expect(page.locator("#findings")).to_have_count(0)
        await expect(page.locator("#banner")).to_have_text("")


async def test_a_prompts_image_stands_in_its_place(page):
    async with served() as node:
        (group,) = (reading := await node.node.answers("newest", None, "", "", 8, None)).groups
        shown = msgspec.structs.replace(group.shown, prompt=f"Here: [image 0123456789ab]{HOSTILE} [image ../stop]")
        asked = []

        async def answers(**_):
            return msgspec.structs.replace(reading, groups=(msgspec.structs.replace(group, shown=shown),))

        async def picture(name):
            asked.append(name)
            return pictures.encode(Image.new("RGB", (800, 800), "red"))

        node.node.answers, node.node.picture = answers, picture
        assert (await page.context.request.get(f"{node.url}/api/v1/image?name=0123456789ab")).status == 401
        complaints = complaints_of(page)
        await page.set_viewport_size(PHONE)
        await log_in(page, node)
        await page.click("nav a[href='#answers']")
        image = page.locator(".group .prompt img")
        await expect(image).to_have_js_property("naturalWidth", 800)
        await expect(page.locator(".group .prompt")).to_have_text(f"Here: {HOSTILE} [image ../stop]")
        box = await image.bounding_box()
        assert box["x"] + box["width"] <= PHONE["width"] and box["width"] == pytest.approx(box["height"], abs=2)
        assert await page.locator(".group .prompt").evaluate("text => text.scrollHeight <= text.clientHeight")
        assert set(asked) == {"0123456789ab"} and not complaints
