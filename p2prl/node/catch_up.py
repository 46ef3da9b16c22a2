"""Let the members of an outdated run get each other's versions. Such a swarm has no leader whose lease would name them."""

import asyncio
import random

from p2prl.errors import PeerError
from p2prl.node.stores import Stores
from p2prl.versions.sync.follower import Follower

ASK_S = 3.0


async def catch_up(stores: Stores, follower: Follower) -> None:
    """Ask one of the peers that are ahead at a time, so that a false claim can't keep this node from the others."""
    versions = stores.versions
    while True:
        live = stores.peers.others()
        ahead = [
            info for peer, info in stores.peers.infos().items() if peer in live and info.held.step > versions.head.step
        ]
        if ahead:
            info = random.choice(ahead)
            try:
                await follower.manifests.learn((info.peer_id,), info.held)
                versions.heard_of(versions.tree.find(info.held) or versions.head_id, info.peer_id)
            except PeerError as error:
                stores.context.log.debug("a peer does not send its version", peer=info.peer_id, why=str(error)[:200])
        await asyncio.sleep(ASK_S)
