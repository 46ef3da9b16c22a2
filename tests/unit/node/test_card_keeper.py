"""A swarm's card follows the address of its founder's node, and a node that has lost its swarm dials the card."""

import pytest

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.node.public.card_keeper import NOTICE, current_addresses, renew_card
from p2prl.peers.cards import Cards, read_card, swarm_card
from p2prl.peers.loop import PeersLoop
from p2prl.peers.meeting import save_consent
from p2prl.peers.record_exchange import RecordExchange
from p2prl.runtime import codec
from tests import factories
from tests.factories import identity
from tests.stores import control_of

FOUNDER, ME, OTHER = identity(5), identity(1).peer_id, identity(2).peer_id
PUBLIC = recipe.parse(
    plain_recipe("addition")[1].replace("[learner]", f'[learner]\nfounder = "{FOUNDER.peer_id}"'), "x"
)


def at(host: str, peer: str = ME) -> str:
    return f"/{'ip6' if ':' in host else 'dns4' if host[0].isalpha() else 'ip4'}/{host}/tcp/1/p2p/{peer}"


@pytest.mark.parametrize(
    ("on_card", "own", "expected"),
    [
        ([at("50.0.0.1")], [at("10.0.0.1"), at("50.0.0.2")], [at("50.0.0.2")]),
        ([at("10.0.0.1")], [at("10.0.0.2")], [at("10.0.0.2")]),
        ([at("50.0.0.1"), at("2a10::1")], [at("50.0.0.2"), at("2a10::1")], [at("50.0.0.2"), at("2a10::1")]),
        ([at("50.0.0.1")], [at("10.0.0.1"), at("2a10::1")], [at("50.0.0.1")]),
        ([at("sums.example"), at("50.0.0.1", OTHER)], [at("50.0.0.2")], [at("sums.example"), at("50.0.0.1", OTHER)]),
        ([], [at("50.0.0.2")], []),
    ],
)
def test_only_lost_addresses_of_this_node_are_replaced(on_card, own, expected) -> None:
    assert list(current_addresses(on_card, own, ME)) == expected


def keep_card(context, address: str) -> None:
    card = factories.card(addresses=(address,), expires_at=2**40)
    Cards(context.home.passed_cards).add(read_card(codec.sign_record(card, FOUNDER, PUBLIC.root_id), 0.0))


def test_the_card_is_signed_again_where_the_key_is_and_else_there_is_a_notice(open_node_stores) -> None:
    context = open_node_stores(recipe=PUBLIC).context
    keep_card(context, at("50.0.0.1", context.me))
    context.transport.addresses = lambda: (at("50.0.0.2", context.me),)
    assert not renew_card(context) and NOTICE in context.log.notices
    FOUNDER.save(context.home.founder)
    assert renew_card(context) and NOTICE not in context.log.notices
    listed = swarm_card(context.home, PUBLIC, 0.0)
    assert listed and listed.card.addresses == context.transport.addresses() and not renew_card(context)


def test_a_founder_is_told_when_the_card_leads_to_a_network_that_the_node_has_left(open_node_stores) -> None:
    context = open_node_stores(recipe=PUBLIC).context
    card = factories.card(addresses=(), meets_on_ipfs=True, expires_at=2**40)
    Cards(context.home.passed_cards).add(read_card(codec.sign_record(card, FOUNDER, PUBLIC.root_id), 0.0))
    FOUNDER.save(context.home.founder)
    for agrees in (False, True):
        save_consent(context.home, agrees)
        assert not renew_card(context) and (NOTICE in context.log.notices) != agrees


async def test_a_node_without_peers_dials_its_card(open_node_stores) -> None:
    stores = open_node_stores(recipe=PUBLIC)
    context = stores.context
    founder = context.transport._inner._network.transport(OTHER)
    await founder.start()
    await context.transport.start()
    keep_card(context, at("50.0.0.1", OTHER))
    records = RecordExchange(context, stores.peers, lambda: stores.versions.head, pytest.fail, pytest.fail)
    await PeersLoop(context, stores.peers, records, pytest.fail).dial()
    assert await context.transport.peers() == {OTHER}


def test_the_page_learns_the_public_address_from_the_card(open_node_stores) -> None:
    stores = open_node_stores(recipe=PUBLIC)
    control = control_of(stores)
    assert control.recipe()["page"] == ""
    card = factories.card(page="https://sums.example/", expires_at=2**40)
    Cards(stores.context.home.cards).add(read_card(codec.sign_record(card, FOUNDER, PUBLIC.root_id), 0.0))
    assert control.recipe()["page"] == "https://sums.example/"
