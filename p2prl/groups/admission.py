"""The rules that a rollout group must pass before it is trained on.

Each refusal has a code, and a message for the group's worker. The "lottery" is the verifiable assignment of
prompts to workers in `prompt_assignment`.

`examine` comes before the rewards are recomputed, and `conclude` after that.

Nothing here raises, whatever a peer sent. The verdict on a group does not depend on the order in which groups
come, except for `duplicate` and `counter_reused`. A group that passes has finite log-probs, tokens inside the vocabulary
and segments that cover its tokens, so the learner need not check again.
"""

import math
import sys
from array import array
from collections.abc import Callable

import msgspec

from p2prl.engines import WIDE, precision_of
from p2prl.environments.conversation import ONE_TURN, TurnRules, split_turns, turn_lengths
from p2prl.environments.messages import ScoringResult
from p2prl.recipe import Recipe
from p2prl.records import COMPLETION_BYTES, PROMPT_BYTES, TOKEN_BYTES, Completion, Group, Sampling, Verdict, Version
from p2prl.runtime.codec import limit_of

MAX_LOGPROB = 1e-4  # rounding may lift the log-prob of a certain token a little over 0
# The most significant bytes of the float32 values that are certainly finite and below MAX_LOGPROB.
VALID_HIGH_BYTES = bytes([*range(0x38), *range(0x80, 0xFF)])
REWARD_TOLERANCE = 1e-6
MAX_VERDICT_MESSAGE = 256

REASONS: dict[str, str] = {
    "wrong_maker": "The group names a different peer than the one that signed it.",
    "wrong_environment": "It was made in a different environment, or a different version of it, than the recipe's.",
    "wrong_tokenizer": "Its tokenizer or chat template is not the recipe's.",
    "wrong_sampling": "It was sampled with different parameters than the recipe's.",
    "wrong_precision": "It was sampled in a precision that the recipe does not take.",
    "wrong_size": "It has more or fewer completions than the recipe asks for.",
    "bad_clock": "The time at which it was made is not a finite number.",
    "bad_lottery": "Its prompt is not the one that the lottery gives for its worker, version and counter.",
    "bad_segments": "Its version segments do not cover its tokens, or do not begin with its first version.",
    "too_long": "A completion is longer than the recipe allows.",
    "bad_tokens": "It has token ids that are not in the model's vocabulary.",
    "bad_finish": "A completion does not end at its first end token or stop string, or at the recipe's longest length.",
    "bad_turns": "It has more turns, or more text from the environment between them, than the recipe allows.",
    "bad_logprobs": "Its log-probs are missing, not finite, above 0, or not 0 for the environment's tokens.",
    "unknown_version": "It was sampled under weights that this node does not know.",
    "too_old": "Its tokens are older than the recipe's max age, or later ones are older than its first.",
    "weights_gone": "The learner no longer has the weights that sampled it, and can't audit it.",
    "duplicate": "The group is here already.",
    "counter_reused": "Its worker used this counter for another group before.",
    "wrong_prompt": "Its prompt differs from the one that the environment gives here.",
    "wrong_turns": "The environment replies differently to its turns here.",
    "bad_receipt": "It lacks a host's signature on exactly these episodes.",
    "unknown_host": "The host of its episodes is not a learner here. That is no fault of its worker.",
    "too_slow": "Computing its rewards takes longer than the limit for a group.",
    "wrong_reward": "Its rewards differ from those that the environment gives here.",
    "unscored": "The swarm's reward code gave none of its completions a reward. That is no fault of its worker.",
    "unlikely_draws": "Its worker's log-probs are false: such unlikely completions can't be sampled so often.",
    "undrawn": "Its completions were not sampled by the recipe's random numbers, or not with the log-probs that it reports.",
    "undrawn_maker": "Its worker does not sample by the recipe's random numbers, or reports false log-probs.",
    "breaks_step": "A training step with this group fails.",
    "learner_failed": "The leader can't train on it, as for lack of memory. That is no fault of its worker.",
    "quarantined": "Too many groups of its worker were refused here lately; its groups are taken again in a few hours.",
}


class AdmissionRules(msgspec.Struct, frozen=True):
    """The recipe's rules for every group. `num_prompts` and `vocab_size` None: no bound."""

    sampling: Sampling
    group_size: int
    environment: str
    environment_version: str  # "": any
    tokenizer_hash: bytes
    stop_ids: frozenset[int]
    max_age: int
    num_prompts: int | None = None
    vocab_size: int | None = None
    turns: TurnRules = ONE_TURN
    precisions: tuple[str, ...] = (*WIDE, "int8")
    is_verifiable: bool = False  # workers sample with seeded random numbers, which learners can check in an audit


class AdmissionLookups(msgspec.Struct, frozen=True):
    """Functions that look up this node's knowledge.

    `age_of(version)`: age in optimiser steps, None for an unknown version. `seen(id)`: whether the group is here already.
    `group_at(worker, counter)`: id of the worker's group with that counter. `lottery(worker, version, counter)`: index of
    the prompt that the worker had to complete. `knows_prompts(version)`: whether that can be told. In a swarm with
    tools, `wrong_receipt(group)` replaces the check of the lottery, since the host draws the prompt.
    """

    age_of: Callable[[Version], int | None]
    seen: Callable[[bytes], bool]
    group_at: Callable[[str, int], bytes | None]
    lottery: Callable[[str, Version, int], int]
    knows_prompts: Callable[[Version], bool] = lambda version: True
    wrong_receipt: Callable[[Group], str] | None = None


def rules_of(
    recipe: Recipe,
    tokenizer_hash: bytes,
    stop_ids: tuple[int, ...],
    num_prompts: int | None,
    vocab_size: int | None = None,
) -> AdmissionRules:
    return AdmissionRules(
        sampling=recipe.sampling.record(),
        group_size=recipe.sampling.group_size,
        environment=recipe.environment.name,
        environment_version=recipe.environment.version,
        tokenizer_hash=tokenizer_hash,
        stop_ids=frozenset(stop_ids),
        max_age=recipe.learner.max_age,
        num_prompts=num_prompts,
        vocab_size=vocab_size,
        turns=TurnRules(recipe.environment.max_turns, recipe.environment.max_given_tokens),
        precisions=recipe.sampling.precisions,
        is_verifiable=recipe.sampling.is_verifiable,
    )


def max_bytes(rules: AdmissionRules) -> int:
    """Return the largest size of a signed group under these rules. Larger groups are not pulled."""
    num_environment_tokens = rules.turns.max_given_tokens if rules.turns.max_turns > 1 else 0
    completion_bytes = COMPLETION_BYTES + TOKEN_BYTES * (
        rules.turns.max_turns * rules.sampling.max_new_tokens + num_environment_tokens
    )
    return min(limit_of(Group), PROMPT_BYTES + rules.group_size * completion_bytes)


def examine(group: Group, group_id: bytes, signer: str, rules: AdmissionRules, known: AdmissionLookups) -> str:
    """Return the reason to refuse the group, "" when its rewards can be recomputed. Cheap checks come first."""
    return (
        _wrong_settings(group, signer, rules)
        or already_here(group, group_id, known)
        or _wrong_age(group, rules, known)
        or _wrong_prompt_assignment(group, rules, known)
        or _wrong_completions(group, rules)
    )


def conclude(group: Group, group_id: bytes, result: ScoringResult) -> Verdict:
    """Return the verdict on a group that passed `examine`, from this node's environment."""
    if not result.prompt_ok:
        detail = result.details[0] if result.details else ""
        return refusal(group_id, "wrong_prompt", detail)
    if result.too_slow:
        return refusal(group_id, "too_slow", result.details[0] if result.details else "")
    if result.bad_finish >= 0:  # the index of the completion at fault, or -1
        return refusal(group_id, "bad_finish", f"completion {result.bad_finish}")
    if result.bad_turns >= 0:
        return refusal(group_id, "wrong_turns", result.details[0] if result.details else "")
    if len(result.rewards) != len(group.trajectories):
        return refusal(group_id, "wrong_reward", "The numbers of rewards and completions differ.")
    for position, (trajectory, reward) in enumerate(zip(group.trajectories, result.rewards, strict=True)):
        if not abs(trajectory.reward - reward) <= REWARD_TOLERANCE:  # also false for nan
            return refusal(group_id, "wrong_reward", f"completion {position}: {trajectory.reward:g}, here {reward:g}")
    return Verdict(group_id, True, "")


def refusal(group_id: bytes, reason: str, detail: str = "") -> Verdict:
    sentence = REASONS.get(reason, reason)
    return Verdict(group_id, False, reason, (f"{sentence} {detail}" if detail else sentence)[:MAX_VERDICT_MESSAGE])


# -- the checks, each giving a code or "" ---------------------------------------------------------------------------


def _wrong_settings(group: Group, signer: str, rules: AdmissionRules) -> str:
    if group.worker != signer:
        return "wrong_maker"
    if group.environment != rules.environment:
        return "wrong_environment"
    if rules.environment_version and group.environment_version != rules.environment_version:
        return "wrong_environment"
    if group.tokenizer_hash != rules.tokenizer_hash:
        return "wrong_tokenizer"
    if group.sampling != rules.sampling:
        return "wrong_sampling"
    if (precision := precision_of(group.engine)) and precision not in rules.precisions:
        return "wrong_precision"
    if len(group.trajectories) != rules.group_size:
        return "wrong_size"
    if not math.isfinite(group.made_at):
        return "bad_clock"
    return "" if _in_vocabulary(group.prompt_ids, rules) and group.prompt_ids else "bad_tokens"


def already_here(group: Group, group_id: bytes, known: AdmissionLookups) -> str:
    if known.seen(group_id):
        return "duplicate"
    existing_id = known.group_at(group.worker, group.counter)
    return "counter_reused" if existing_id is not None and existing_id != group_id else ""


def _wrong_age(group: Group, rules: AdmissionRules, known: AdmissionLookups) -> str:
    ages = [age for version in group.versions if (age := known.age_of(version)) is not None]
    if len(ages) < len(group.versions):
        return "unknown_version"
    # A step masks tokens that are too stale, and each first version yields another prompt and other random numbers. With
    # verifiable sampling, a worker must not exploit either.
    goes_back = any(version.step < group.versions[0].step for version in group.versions)
    hides_tokens = rules.is_verifiable and (goes_back or max(ages) > rules.max_age)
    return "too_old" if hides_tokens or min(ages) > rules.max_age else ""


def _wrong_prompt_assignment(group: Group, rules: AdmissionRules, known: AdmissionLookups) -> str:
    if group.receipt and known.wrong_receipt is None:
        return "bad_receipt"
    if not known.knows_prompts(group.versions[0]):
        return "unknown_version"
    if known.wrong_receipt is not None:
        return known.wrong_receipt(group)
    assigned = known.lottery(group.worker, group.versions[0], group.counter)
    return "" if group.prompt_index == assigned else "bad_lottery"


def _wrong_completions(group: Group, rules: AdmissionRules) -> str:
    used = {segment.version for trajectory in group.trajectories for segment in trajectory.completion.segments}
    # A version without a token would only make the group look younger.
    if used != set(range(len(group.versions))) or len(set(group.versions)) != len(group.versions):
        return "bad_segments"
    for trajectory in group.trajectories:
        completion = trajectory.completion
        runs = turn_lengths(completion.segments)  # lengths of the alternating spans of policy and environment tokens
        reason = (
            _wrong_segments(completion, runs)
            or _wrong_turns(completion, runs, rules)
            or _wrong_tokens(completion, runs, rules)
            or _wrong_logprobs(completion, runs)
        )
        if reason:
            return reason
    all_logprobs = b"".join(trajectory.completion.logprobs for trajectory in group.trajectories)
    return "" if are_logprobs(all_logprobs) else "bad_logprobs"


def _wrong_segments(completion: Completion, runs: tuple[int, ...]) -> str:
    segments = completion.segments
    if not segments or sum(runs) != len(completion.token_ids):
        return "bad_segments"
    return "" if segments[0].version == 0 else "bad_segments"


def _wrong_turns(completion: Completion, runs: tuple[int, ...], rules: AdmissionRules) -> str:
    """Check that the environment's tokens lie between sampled ones, and name the version of the tokens before them."""
    if not runs[0] or len(runs) % 2 == 0 or len(runs) // 2 >= rules.turns.max_turns:
        return "bad_turns"
    if len(runs) == 1:
        return ""
    if sum(runs[1::2]) > rules.turns.max_given_tokens:
        return "bad_turns"
    pairs = zip(completion.segments, completion.segments[1:], strict=False)
    return (
        "" if all(segment.drawn or segment.version == before.version for before, segment in pairs) else "bad_segments"
    )


def _wrong_tokens(completion: Completion, runs: tuple[int, ...], rules: AdmissionRules) -> str:
    if not _in_vocabulary(completion.token_ids, rules):
        return "bad_tokens"
    if len(runs) == 1:
        return _wrong_end(completion.token_ids, completion.finish_reason, rules)
    *before, last = split_turns(completion.token_ids, runs).drawn
    ends = [_wrong_end(turn, "stop", rules) for turn in before]
    return next(filter(None, [*ends, _wrong_end(last, completion.finish_reason, rules)]), "")


def _wrong_end(tokens: tuple[int, ...], reason: str, rules: AdmissionRules) -> str:
    """Check the end of one turn."""
    longest = rules.sampling.max_new_tokens
    if len(tokens) > longest:
        return "too_long"
    if not rules.stop_ids.isdisjoint(tokens[:-1]):
        return "bad_finish"
    if tokens[-1] in rules.stop_ids:
        return "" if reason == "stop" else "bad_finish"
    if reason == "stop" and rules.sampling.stop:
        return ""  # the environment process has the tokenizer and checks the stop string
    return "" if reason == "length" and len(tokens) == longest else "bad_finish"


def _wrong_logprobs(completion: Completion, runs: tuple[int, ...]) -> str:
    data = completion.logprobs
    begin = 0
    if len(data) != 4 * len(completion.token_ids):
        return "bad_logprobs"
    for number, length in enumerate(runs):
        if number % 2 and any(data[4 * begin : 4 * (begin + length)]):
            return "bad_logprobs"
        begin += length
    return ""


def _in_vocabulary(tokens: tuple[int, ...], rules: AdmissionRules) -> bool:
    return rules.vocab_size is None or max(tokens, default=0) < rules.vocab_size


def are_logprobs(data: bytes) -> bool:
    """Whether these are little-endian float32 log-probs, finite and not above 0."""
    if not data[3::4].translate(None, VALID_HIGH_BYTES):  # fast path: every float's high byte shows that it is valid
        return True
    values = array("f", data)
    if sys.byteorder == "big":
        values.byteswap()
    return math.isfinite(sum(values)) and max(values, default=0.0) <= MAX_LOGPROB
