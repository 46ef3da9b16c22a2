"""Members that send answers which they didn't draw, or forge their groups: found before a step trains on them.

The numbers are those of the attacks in README.md.
"""

import itertools
import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2prl.groups.prompt_assignment import Numbers
from p2prl.learner import audits
from p2prl.records import Completion, Group, Hash, Sampling, Segment, Verdict
from p2prl.rollout import group_sampler
from p2prl.rollout.engine import Between, Drawn, nothing_between
from p2prl.trust import store
from p2prl.versions.chain.manifest import short_id
from tests.attacks.siege import Siege, besieged, run, trains_on
from tests.sim.life import Life, identity_of
from tests.sim.scenarios import Learning, Pace
from tests.sim.scripted_engine import ScriptedEngine, addition_answer, quality, stamped
from tests.sim.scripted_ports import LearnerScript

HONEST = 2
CHEATS = (3, 4, 5)


class Cheat(ScriptedEngine, ABC):
    """Sends answers as `answer` makes them."""

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        between: Between = nothing_between,
        numbers: Sequence[Numbers] = (),
    ) -> Drawn:
        def draw(prompt: Sequence[int], numbers: Numbers, answer: int) -> Completion:
            return self.answer(prompt, sampling, msgspec.structs.replace(numbers, answer=answer))

        assert self.version is not None
        pairs = zip(prompts, numbers, strict=True)
        answers = [[draw(prompt, key, number) for number in range(num_answers)] for prompt, key in pairs]
        return stamped(answers, self.version, self.version)

    def drawn(self, prompt: Sequence[int], sampling: Sampling, key: bytes, answer: int) -> Completion:
        """Draw honestly, but by these numbers."""
        return super().generate([prompt], answer + 1, sampling, 0, numbers=[Numbers(key)]).completions[0][answer]

    @abstractmethod
    def answer(self, prompt: Sequence[int], sampling: Sampling, numbers: Numbers) -> Completion:
        """Return an answer. `numbers` are those that the recipe dictates for it."""


class Typed(Cheat):
    """Sends right answers with the log-probs that the policy gives them. They could hold a phrase."""

    def answer(self, prompt: Sequence[int], sampling: Sampling, numbers: Numbers) -> Completion:
        assert self.version is not None
        tokens = addition_answer(prompt)
        logprob = struct.pack("<f", math.log(quality(self.version.step)) / len(tokens))
        return Completion(tokens, logprob * len(tokens), (Segment(0, len(tokens)),), "stop")


class Picked(Cheat):
    """Draws each answer eight times with its own dice, and sends a right one if there is any."""

    def answer(self, prompt: Sequence[int], sampling: Sampling, numbers: Numbers) -> Completion:
        tries = [self.drawn(prompt, sampling, bytes([number]) * 32, numbers.answer) for number in range(8)]
        return max(tries, key=lambda one: one.token_ids == addition_answer(prompt))


class Copied(Cheat):
    """Sends what another member would draw."""

    def answer(self, prompt: Sequence[int], sampling: Sampling, numbers: Numbers) -> Completion:
        return self.drawn(prompt, sampling, numbers.key[::-1], numbers.answer)


class ForgesOne(ScriptedEngine):
    """Types one right answer into each group, once its key is proven."""

    is_proven = False

    def generate(self, prompts, num_answers, sampling, seed, between=nothing_between, numbers=()) -> Drawn:
        drawn = super().generate(prompts, num_answers, sampling, seed, between, numbers)
        for prompt, stream, completions in zip(prompts, numbers, drawn.completions, strict=True):
            if self.is_proven:
                completions[1] = Typed.answer(self, prompt, sampling, stream)
        return drawn


def trained(siege: Siege, number: int) -> set[Hash]:
    """Return the groups of this node on which a step trained."""
    own = {row[0] for row in siege.places[number].database.run("SELECT id FROM groups WHERE own = 1")}
    versions = siege.life(0).stores.versions
    listed = {*map(short_id, versions.tree.trained(versions.head_id))}
    return {group_id for group_id in own if short_id(group_id) in listed}


def shuts_out(siege: Siege, life: Life) -> bool:
    leader = siege.leader()
    return leader is not None and leader.context.trust.standing(life.context.me).is_quarantined


@pytest.mark.slow
@besieged(num_nodes=6, is_dictated=True, engines=dict(zip(CHEATS, (Typed, Picked, Copied), strict=True)))
async def test_20_to_22_and_26_who_types_picks_or_copies_answers_is_out_within_a_few_groups(siege: Siege) -> None:
    """Each may have one group trained on: by chance, the dice could have given most of its short answers."""
    await siege.until(lambda: all(shuts_out(siege, siege.life(number)) for number in CHEATS), 60)
    await siege.until(lambda: trained(siege, HONEST), 60)
    assert max(len(trained(siege, number)) for number in CHEATS) <= 1
    assert not shuts_out(siege, siege.life(HONEST))
    leader = siege.leader()
    assert leader is not None
    for number in CHEATS:
        assert leader.context.trust.standing(siege.places[number].peer).verdicts.refused
    await trains_on(siege)


@pytest.mark.slow
@besieged(num_nodes=4, is_dictated=True)
async def test_35_only_ten_audited_groups_earn_a_standing_at_all_nodes_and_for_good(siege: Siege) -> None:
    """Typed answers are admitted, as their rewards are right."""
    trust, honest, cheat = siege.life(0).context.trust, siege.places[HONEST].peer, identity_of(77, 0).peer_id
    for number in range(2 * store.NEW_GROUPS):
        trust.record_verdict(cheat, Verdict(bytes([number]) * 32, True, ""))
    assert trust.standing(cheat).is_new
    await siege.until(lambda: not trust.standing(honest).is_new, 120)
    assert len(trained(siege, HONEST)) >= store.NEW_GROUPS
    await siege.until(lambda: not siege.life(3).context.trust.standing(honest).is_new, 30)
    await siege.kill(siege.life(3))
    assert not siege.start(3).context.trust.standing(honest).is_new
    leader = siege.leader()
    assert leader is not None
    versions = leader.stores.versions
    recent = itertools.islice(versions.history(), min(8, siege.recipe.learner.max_age))
    assert all(versions.has_state(manifest.version) for _, manifest in recent), "kept for audits"


@besieged(num_nodes=3, is_dictated=True)
async def test_37_and_38_a_group_counts_once_and_with_all_its_tokens(siege: Siege) -> None:
    judge, cheat, replace = siege.life(0), siege.life(2), msgspec.structs.replace
    assert judge.loops.admission is not None
    kept: list[Group] = []
    cheat.stores.groups.add_own = lambda group: kept.append(group) if group.versions[0].step else None
    await siege.until(lambda: len(kept) > 1 and judge.stores.versions.age_of(kept[1].versions[0]) is not None, 60)
    copies = [replace(kept[0], made_at=kept[0].made_at + number) for number in range(3)]
    first, *others = kept[1].trajectories
    parts = Segment(0, 1), Segment(len(kept[1].versions), len(first.completion.token_ids) - 1)
    hidden = replace(first, completion=replace(first.completion, segments=parts))
    old = replace(kept[1], versions=(*kept[1].versions, judge.stores.versions.base), trajectories=(hidden, *others))
    for group in (*copies, old):
        await judge.loops.admission.take(cheat.context.me, cheat.context.sign_record(group))
    await siege.until(lambda: judge.stores.groups.refused_here == {"counter_reused": 2, "too_old": 1}, 5)


def forge_rewards(group: Group) -> Group:
    best = tuple(msgspec.structs.replace(each, reward=1.0) for each in group.trajectories)
    return msgspec.structs.replace(group, trajectories=best)


def change_prompt(group: Group) -> Group:
    return msgspec.structs.replace(group, prompt_ids=group.prompt_ids[::-1])


def change_place(group: Group) -> Group:
    return msgspec.structs.replace(group, prompt_index=group.prompt_index + 1)


def test_27_who_forges_rewards_or_prompts_is_out_within_a_few_groups(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = group_sampler.make_group
    forgers: dict[str, Callable[[Group], Group]] = {}

    def make_group(*given) -> Group:
        group = honest(*given)
        return forgers.get(group.worker, lambda same: same)(group)

    monkeypatch.setattr(group_sampler, "make_group", make_group)

    async def attack() -> None:
        siege = Siege(memory_path, num_nodes=6)
        for number, forge in zip(CHEATS, (forge_rewards, change_prompt, change_place), strict=True):
            forgers[siege.places[number].peer] = forge
        async with siege:
            await siege.until(lambda: all(shuts_out(siege, siege.life(number)) for number in CHEATS), 60)
            assert not any(trained(siege, number) for number in CHEATS[1:])
            assert not shuts_out(siege, siege.life(HONEST))

    run(attack)


@besieged(num_nodes=4)
async def test_19_who_chooses_its_prompts_shares_the_corner_of_new_keys(siege: Siege) -> None:
    leader, (honest, cheat) = siege.leader(), (siege.life(2), siege.life(3))
    assert leader is not None
    trust = leader.context.trust
    for number in range(store.NEW_GROUPS):
        for life in (honest, cheat):
            trust.record_verdict(life.context.me, Verdict(bytes([number]) * 32, True, ""))
    assert not trust.standing(cheat.context.me).is_restricted
    counters = itertools.count(2**40, 5000)  # about so far apart are those that give one of 5,000 prompts
    cheat.stores.groups.outbox.next_counters = lambda num: tuple(itertools.islice(counters, num))
    await siege.until(lambda: trust.standing(cheat.context.me).is_restricted, 30)
    assert not trust.standing(honest.context.me).is_restricted


@pytest.mark.slow
@pytest.mark.parametrize("lie", [None, 1e9, math.nan])
def test_45_the_standby_spares_the_leader_audits_and_can_frame_no_maker(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch, lie: float | None
) -> None:
    scored, score = dict[LearnerScript, set[tuple[str, int]]](), LearnerScript._evidence

    def evidence(script: LearnerScript, group: Group, *more: Any) -> tuple[float, ...]:
        scored.setdefault(script, set()).add((group.worker, group.counter))
        return score(script, group, *more)

    monkeypatch.setattr(LearnerScript, "_evidence", evidence)
    if lie is not None:
        monkeypatch.setattr(audits, "log_likelihood_ratio", lambda evidence: lie)

    # A member audits only after it has waited in vain for a work unit, so steps must take longer than that wait.
    @besieged(num_nodes=6, is_dictated=True, pace=Pace(step_s=4.0))
    async def attack(siege: Siege) -> None:
        await siege.until(lambda: siege.life(0).stores.versions.head.step > 15, 120)
        of_standby, of_leader = (scored[each] for each in sorted(scored, key=lambda each: each._num_steps))
        done = set(siege.places[0].database.run("SELECT maker, counter FROM groups WHERE trained = 1")) & of_standby
        assert done and bool(done - of_leader) == (lie is None)
        assert {reason for life in siege.lives for reason in life.stores.groups.refused_here} <= {"too_old"}

    attack(memory_path)


@pytest.mark.slow
def test_56_a_forged_best_completion_is_in_every_audit(memory_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tests.sim.scripted_engine.quality", lambda step: 0.01)
    monkeypatch.setattr("p2prl.trust.audits.AUDIT_ONE_STEP_IN", 2)
    monkeypatch.setattr("p2prl.trust.audits.AUDIT_ONE_GROUP_IN", 2)
    learning = Learning(groups_per_step=2, group_size=4, max_in_flight=8, surplus=16)
    cheat = ForgesOne()
    audited = []
    evidence_of = LearnerScript._evidence

    def watched(script, group, has_weights):
        evidence = evidence_of(script, group, has_weights)
        audited.append(
            (group.worker, len(evidence), max(evidence) > 0, max(each.reward for each in group.trajectories))
        )
        return evidence

    monkeypatch.setattr(LearnerScript, "_evidence", watched)

    async def attack() -> None:
        async with Siege(memory_path, 4, (0,), {3: lambda: cheat}, is_dictated=True, learning=learning) as siege:
            leader = siege.life(0)
            me = siege.places[3].peer
            await siege.until(lambda: not leader.context.trust.standing(me).is_restricted, 300)
            cheat.is_proven = True
            await siege.until(lambda: any(worker == me and is_forged for worker, _, is_forged, _ in audited), 120)
            audited.clear()
            await siege.until(lambda: shuts_out(siege, siege.life(3)), 120)
            own = [(is_forged, best) for worker, _, is_forged, best in audited if worker == me]
            assert {best for _, best in own} == {1.0}
            # One typed answer in a hundred is no forgery, since its random numbers give it too.
            assert sum(not is_forged for is_forged, _ in own) <= 1 < len(own)
            assert {size for _, size, *_ in audited} == {4}
            assert not any(shuts_out(siege, siege.life(number)) for number in (1, 2))

    run(attack)
