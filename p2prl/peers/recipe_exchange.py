"""Serves this swarm's recipe to peers that know its hash, and fetches it for those that have only an invite.

A recipe is a run's shared config, and its lineage is the earlier and later recipes of the same run. An invite has a swarm's
id and some addresses.

A recipe is used only when its hash is the invite's swarm id. After a minute without a reply, or three with IPFS,
the command ends with exit code 75; the user is told after the first failure.
"""

import asyncio
from collections.abc import Awaitable, Callable

from p2prl import recipe as recipes
from p2prl.core.context import NodeContext
from p2prl.core.gate import REFUSAL
from p2prl.errors import ConfigError, NotMember, PeerError, SwarmUnreachable, Unreachable, WrongSwarm
from p2prl.network.meeting import RELAY_ADVICE
from p2prl.network.transport import Transport, join_or_meet
from p2prl.peers.invites import Invite
from p2prl.peers.loop import CHECK, NEVER_ADMITTED
from p2prl.runtime.paths import Home

METHOD = "p2prl/recipe"
PATIENCE_S = 60.0
IPFS_PATIENCE_S = 180.0  # A newcomer searches the IPFS network for so long. A running node never gives up.
RETRY_S = 2.0


def serve_recipe(context: NodeContext, text: str) -> None:
    """Answer requests for our recipe and for others of its lineage, which old invites name. Any other gets an empty reply."""

    async def handle(peer: str, body: bytes) -> bytes:
        if body == context.swarm:
            return text.encode()
        recipe_and_text = context.lineage.recipe_of(body)
        return recipe_and_text[1].encode() if recipe_and_text else b""

    context.transport.serve(METHOD, handle)


def known_recipe(invite: Invite, home: Home) -> str | None:
    """Return the text of a recipe on this disk with the invite's swarm id."""
    texts = [text for variants in recipes.available((home.recipes,)).values() for text in variants]
    last = home.state / "last-recipe.toml"
    if last.is_file():
        texts.append(last.read_text("utf-8"))
    for text in texts:
        try:
            if recipes.parse(text, "a recipe").swarm_id == invite.swarm_id:
                return text
        except ConfigError:
            continue  # a broken recipe of another swarm is no reason not to join this one
    return None


async def nothing(peer: str) -> None:
    """Ask the peer nothing more."""


async def fetch_recipe(
    transport: Transport,
    invite: Invite,
    say: Callable[[str], None],
    patience_s: float = PATIENCE_S,
    then: Callable[[str], Awaitable[None]] = nothing,
) -> str:
    """Ask the invite's peers until one serves the recipe; `then` may ask that peer more, before the transport stops.

    Raises ConfigError for a wrong recipe or a refusal, and SwarmUnreachable.
    """
    await transport.start()
    failure = ""
    check = f": {CHECK}" if transport.meeting_state().now == "off" else ""
    try:
        async with asyncio.timeout(patience_s):
            while True:
                try:
                    peer, text = await _ask_each(transport, invite)
                    await then(peer)
                    return text
                except PeerError as error:
                    if isinstance(error, NotMember) and transport.meeting_state().now == "off":
                        raise ConfigError(NEVER_ADMITTED) from None  # through IPFS, another member may yet admit it
                    if not failure:
                        say(f"no peer has sent the recipe yet ({error}); trying for {patience_s:.0f} s{check}")
                    failure = str(error)
                await asyncio.sleep(RETRY_S)
    except TimeoutError:
        if REFUSAL in failure:
            raise ConfigError(NEVER_ADMITTED) from None
        if obstacle := transport.meeting_state().obstacle:
            raise SwarmUnreachable(f"{obstacle}. To fix it, {RELAY_ADVICE}") from None
        raise SwarmUnreachable(
            f"no peer sent the recipe of swarm {invite.swarm_id.hex()[:8]} in {patience_s:.0f} s "
            f"({failure or 'none of its peers answers'}). Check the connection, or try again later"
        ) from None
    finally:
        await transport.stop()


async def _ask_each(transport: Transport, invite: Invite) -> tuple[str, str]:
    """Return the first peer that has the recipe, and its text. Raises the last peer's error when none has."""
    failure = Unreachable("none of its peers answers")
    for report in await join_or_meet(transport, invite.peers):
        if not report.peer:
            failure = Unreachable(f"{report.address}: {report.error}")
            continue
        try:
            body = await transport.call(report.peer, METHOD, invite.swarm_id)
        except PeerError as error:
            failure = error
            continue
        if not body:
            failure = WrongSwarm(f"{report.peer} is in another swarm")
            continue
        text = body.decode("utf-8", "replace")
        if recipes.parse(text, f"the recipe from {report.peer}").swarm_id != invite.swarm_id:
            raise ConfigError(
                f"{report.peer} serves a recipe that is not the invite's ({invite.swarm_id.hex()[:8]}): "
                "don't join through it; ask for another invite"
            )
        return report.peer, text
    raise failure
