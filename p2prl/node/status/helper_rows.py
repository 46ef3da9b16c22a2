"""Lists the helpers of a public swarm and the volunteers that offer to be one, for the founder's page and `p2prl swarm`."""

from p2prl.core.context import NodeContext
from p2prl.core.helper_list import Helpers
from p2prl.node.stores import Stores
from p2prl.telemetry.status import HelperRow, HelpersReport


def helpers_report(stores: Stores) -> HelpersReport:
    context = stores.context
    context.helpers.reload()
    infos = stores.peers.infos()
    present = stores.peers.probable()
    offering = {peer for peer in present & infos.keys() if infos[peer].offers_gradients}
    rows = []
    for peer in sorted(context.helpers.accepted | {peer for peer in offering if not context.rosters.may_learn(peer)}):
        rows.append(
            HelperRow(
                peer_id=peer,
                name=stores.peers.name_of(peer),
                state=_state(context.helpers, peer),
                is_offering=context.offers_gradients if peer == context.me else peer in offering,
                accelerator_bytes=infos[peer].accelerator_bytes if peer in infos else None,
                run_groups=stores.contributors.groups_of(peer),
            )
        )
    return HelpersReport(helpers=tuple(rows), has_key=context.founder_key() is not None)


def own_state(context: NodeContext) -> str:
    """Return this node's `HelperRow.state`, or "" if it offers nothing."""
    if not context.offers_gradients or context.rosters.may_learn(context.me):
        return ""
    return _state(context.helpers, context.me)


def _state(helpers: Helpers, peer: str) -> str:
    if peer in helpers.accepted:
        return "barred" if peer in helpers.barred else "accepted"
    return "revoked" if peer in helpers.revoked else "offered"
