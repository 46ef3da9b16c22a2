"""Strangers that go round the checks: by stamps, by a thief's manifests, by cards, by what learners give each other.

The numbers are those of the attacks in README.md.
"""

from pathlib import Path

import msgspec
import pytest

from p2prl.errors import PeerError
from p2prl.learner.committee.exchange import folder_for
from p2prl.peers import card_exchange
from p2prl.peers.cards import MAX_CARDS, Cards, read_card
from p2prl.records import Group, Segment, Version
from p2prl.runtime import codec
from p2prl.trainer.parallel.messages import GRADIENT, OPTIMISER, PartRequest
from p2prl.trust import store
from p2prl.versions.chain import manifest
from tests import factories
from tests.attacks.siege import GROUPS_PER_STEP, TIME_S, Siege, besieged
from tests.sim.life import identity_of

replace = msgspec.structs.replace


def begun_under(first: Version, group: Group) -> Group:
    """Stamp the first token of each answer with this version."""
    answers = []
    for each in group.trajectories:
        parts = Segment(0, 1), Segment(1, len(each.completion.token_ids) - 1)
        answers.append(replace(each, completion=replace(each.completion, segments=parts)))
    return replace(group, versions=(first, group.versions[0]), trajectories=tuple(answers))


@pytest.mark.slow
@pytest.mark.parametrize(("is_dictated", "term", "reason"), [(False, 7, "unknown_version"), (True, 0, "too_old")])
def test_41_an_invented_or_ancient_first_version_chooses_no_prompt(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch, is_dictated: bool, term: int, reason: str
) -> None:
    """Prompt and dice follow from the first version, and steps leave out the tokens of a very old one."""

    @besieged(num_nodes=3, is_dictated=is_dictated)
    async def attack(siege: Siege) -> None:
        judge, cheat, kept = siege.life(0), siege.life(2), list[Group]()
        versions, admission = judge.stores.versions, judge.loops.admission
        assert admission is not None
        await siege.until(lambda: versions.head.step > siege.recipe.learner.max_age, 600)
        cheat.stores.groups.add_own = lambda group: kept.append(group)
        await siege.until(lambda: kept and versions.age_of(kept[0].versions[0]) is not None, 60)
        first = replace(versions.base, term=term)
        won = replace(admission._lookups, lottery=lambda *ticket: kept[0].prompt_index)  # as after enough tries
        monkeypatch.setattr(admission, "_lookups", won)
        signed = cheat.context.sign_record(begun_under(first, kept[0]))
        await admission.take(cheat.context.me, signed)
        await siege.until(lambda: judge.stores.groups.refused_here.get(reason), 2)
        assert judge.stores.groups.body(codec.signed_id(signed)) is None

    attack(memory_path)


@pytest.mark.slow
@besieged(num_nodes=3, is_dictated=True)
async def test_42_keys_that_a_thief_named_as_makers_are_new_again_after_one_roster(siege: Siege) -> None:
    leader, member, friend = siege.leader(), siege.life(2), identity_of(77, 0).peer_id
    assert leader is not None
    await siege.until(lambda: not leader.context.trust.standing(member.context.me).is_new, 120)
    number, good, tag = siege.lives.index(leader), leader.stores.versions.head_id, manifest.short_peer_hash(friend)
    thief = siege.life(1 - number)
    await siege.until(lambda: siege.are_on(good) == 3, 30)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manifest, "short_peer_hash", lambda worker: tag)
        evil = [siege.publish_alone(thief) for _ in range(3 * store.NEW_GROUPS // GROUPS_PER_STEP)]
    await siege.claim(thief, 2)
    await siege.until(lambda: not leader.context.trust.standing(friend).is_new, 30)
    siege.sign(number, revoke=[thief.context.me], go_on_from=good)
    await siege.until(lambda: not siege.are_on(evil[0], [leader, member]), 60)
    assert leader.context.trust.standing(friend).is_new and member.context.trust.standing(friend).is_new
    assert not leader.context.trust.standing(member.context.me).is_new


@besieged(num_nodes=2)
async def test_43_invented_cards_neither_displace_nor_hide_the_swarms_own(siege: Siege) -> None:
    life, now, swarm = siege.life(0), siege.clock.unix(), siege.recipe.swarm_id
    card = factories.card(made_at=int(now), expires_at=int(now + TIME_S))
    true = codec.sign_record(card, siege.founder, swarm)
    Cards(life.context.home.passed_cards).add(read_card(true, now))
    _, transport = await siege.stranger(0)
    invented = [codec.sign_record(card, identity_of(78, number), swarm) for number in range(2 * MAX_CARDS)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(life.context.transport, "serve", lambda *served: None)
        card_exchange.CardExchange(life.context, life.stores.peers)._store("a proven member", invented)
    assert msgspec.msgpack.decode(await transport.call(life.context.me, card_exchange.METHOD, b""))[0] == true
    assert len(Cards(life.context.home.passed_cards).all(now)) == MAX_CARDS


@besieged(num_nodes=3)
async def test_44_only_learners_get_gradients_and_checkpoints(siege: Siege) -> None:
    holder, name = siege.life(0).context, bytes(32)
    holder.home.parts.mkdir(parents=True, exist_ok=True)
    (folder_for(holder.home.parts, name) / name.hex()).write_bytes(b"part")

    async def pull(number: int, method: str, request: object) -> list[bytes]:
        items = siege.life(number).context.transport.stream(holder.me, method, codec.encode(request), max_bytes=99)
        return [item async for item in items]

    assert await pull(1, GRADIENT, PartRequest(name)) == [b"part"]
    for method, request in ((GRADIENT, PartRequest(name)), (OPTIMISER, siege.life(0).stores.versions.head)):
        with pytest.raises(PeerError, match="only"):
            await pull(2, method, request)
