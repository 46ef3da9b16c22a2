"""The child process behind `p2prl env`, with PYTHONHASHSEED=0 and a node's time and memory limits.

`python -m p2prl.environments.inspection` reads one request as JSON from stdin, and writes one reply or a `Failure` to stdout.
What an environment prints goes to stderr.
"""

import json
import os
import re
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from p2prl.data.guesses import Guess
from p2prl.environments import registry
from p2prl.environments.baselines import Task, baseline_rewards
from p2prl.environments.isolation.confinement import restrict
from p2prl.environments.isolation.limits import Guarded, LimitGuard, Limits, RanTooLong, RewardFailed
from p2prl.environments.mixture import is_multi_turn
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.environments.spec import Spec, open_environment
from p2prl.errors import ConfigError, P2prlError
from p2prl.runtime.failure import Failure
from p2prl.runtime.heap import skip_final_collection

LOAD_LIMITS = Limits(call_s=60.0, memory_bytes=2**36)  # for another package's imports, or a large data file
NUM_CHECKED = 100  # prompts, a tenth of them held out
NUM_REPEATED = 10  # prompts whose wrong completions are scored twice
WRONG = ("I don't know.", "7", "\ufffd" * 50)  # completions that should earn nothing


class ListQuestion(msgspec.Struct, frozen=True, tag=True):
    folders: tuple[str, ...] = ()


class ShowQuestion(msgspec.Struct, frozen=True, tag=True):
    spec: Spec  # of a single environment, whose version may be left out
    count: int = 3


class ScoreQuestion(msgspec.Struct, frozen=True, tag=True):
    spec: Spec
    index: int
    answers: tuple[str, ...]  # one per turn


class CheckQuestion(msgspec.Struct, frozen=True, tag=True):
    spec: Spec
    max_new_tokens: int = 2**16


Question = ListQuestion | ShowQuestion | ScoreQuestion | CheckQuestion


class ListReply(msgspec.Struct, frozen=True, tag=True):
    environments: tuple[registry.Entry, ...]


class Shown(msgspec.Struct, frozen=True):
    """A prompt with its references, one per turn, and the replies to them. `answer` is the first reference."""

    index: int
    prompt: str
    answer: str | None
    reward: float | None
    answers: tuple[str, ...] = ()
    said: tuple[str, ...] = ()  # the environment's replies


class ShowReply(msgspec.Struct, frozen=True, tag=True):
    name: str
    version: str
    num_prompts: int | None
    prompts: tuple[Shown, ...]
    held_out: Shown
    unsafe: str = ""  # why its prompts differ between machines
    data_hash: str = ""
    parameters: tuple[str, ...] = ()
    turns: bool = False  # the environment replies to completions
    notes: tuple[str, ...] = ()  # on a data file; they include the next two as sentences
    unused_columns: tuple[str, ...] = ()
    guesses: tuple[Guess, ...] = ()


class ScoreReply(msgspec.Struct, frozen=True, tag=True):
    reward: float
    detail: str
    said: tuple[str, ...] = ()  # the environment's replies


class CheckReply(msgspec.Struct, frozen=True, tag=True):
    """`reference` and `wrong` are the mean rewards of references and wrong completions; -1 if no reference is known.

    `for_nothing`: the mean reward of each trivial baseline.
    """

    name: str
    version: str
    members: dict[str, int]  # prompts sampled from each environment of a mixture
    num_distinct: int
    longest_characters: int
    reference: float
    wrong: float
    prompt_s: float
    reward_s: float
    slowest_s: float
    problems: tuple[str, ...]
    num_turns: int = 1  # of the longest conversation with references
    for_nothing: dict[str, float] = {}  # mean rewards of trivial baselines
    has_reward_code: bool = False
    by_function: dict[str, dict[str, float]] = {}  # These are the baselines under reward code, where that has run.


def open_guarded(spec: Spec, *, strict: bool) -> Guarded:
    """Open an environment inside limits. `strict`: refuse what a node refuses, such as a missing version or hash."""
    try:
        environment = LimitGuard(LOAD_LIMITS)(lambda: open_environment(spec, strict=strict))
    except RanTooLong:
        names = ", ".join(member.name for member in spec.members)
        raise ConfigError(
            f"{names} was not loaded within {LOAD_LIMITS.call_s:g} s: its package may wait for a network, or for a lock; "
            "ask its author, or take another environment"
        ) from None
    return Guarded(environment, LimitGuard(Limits()))


def replies(task: Guarded, index: int, answers: Sequence[str]) -> tuple[str, ...]:
    """Return the reply to each completion. Raises ConfigError if the conversation is over before the last one."""
    responses: list[str] = []
    for number, response in enumerate(task.responses(index, answers), 1):
        if response is not None:
            responses.append(response)
        elif number < len(answers):
            raise ConfigError(f"it is over after {number} of the {len(answers)} turns; give no more than that")
    return tuple(responses)


def repeated(task: Guarded, index: int, answer: str, max_turns: int) -> list[str]:
    """Return the same completion for every turn that the environment grants."""
    answers = [answer]
    while len(answers) < max_turns and task.respond(index, answers) is not None:
        answers.append(answer)
    return answers


def show(question: ShowQuestion) -> ShowReply:
    task = open_guarded(question.spec, strict=False)
    (member, *_) = question.spec.members

    def shown(index: int) -> Shown:
        text = task.prompt(index)
        references = task.references(index)
        try:
            reward = task.reward(index, references)[0] if references else None
            responses = replies(task, index, references)
        except RewardFailed, ConfigError:
            reward = None
            responses = ()
        return Shown(
            index=index,
            prompt=text,
            answer=references[0] if references else None,
            reward=reward,
            answers=references,
            said=responses,
        )

    environment = task.environment
    folders = [Path(folder) for folder in question.spec.folders]
    return ShowReply(
        name=environment.name,
        version=environment.version,
        num_prompts=environment.num_prompts,
        prompts=tuple(map(shown, range(question.count))),
        held_out=shown(HELD_OUT_FROM),
        unsafe=getattr(environment, "unsafe", ""),
        data_hash=getattr(environment, "data_hash", ""),
        parameters=registry.parameters(member.name, getattr(environment, "params_in_force", member.params), folders),
        turns=is_multi_turn(environment),
        notes=tuple(getattr(environment, "notes", ())),
        unused_columns=getattr(environment, "unused_columns", ()),
        guesses=getattr(environment, "guesses", ()),
    )


def score(question: ScoreQuestion) -> ScoreReply:
    task = open_guarded(question.spec, strict=False)
    try:
        responses = replies(task, question.index, question.answers)
        return ScoreReply(*task.reward(question.index, question.answers), responses)
    except RewardFailed as error:
        return ScoreReply(0.0, str(error))


def check(question: CheckQuestion) -> CheckReply:
    """Sample 100 prompts, twice, and score right and wrong completions."""
    task = open_guarded(question.spec, strict=True)
    max_turns = question.spec.rules.max_turns
    environment = task.environment
    problems = dict[str, None]()
    prompt_s = []
    reward_s = []

    def timed(seconds: list[float], work: Callable[..., Any], *args: Any) -> Any:
        started = time.perf_counter()
        try:
            return work(*args)
        except RewardFailed as error:
            problems[str(error)[:200]] = None
            return None
        finally:
            seconds.append(time.perf_counter() - started)

    def earned(index: int, answers: Sequence[str]) -> float:
        return (timed(reward_s, task.reward if has_grader else lambda *_: None, index, answers) or (0.0,))[0]

    def earned_by(index: int, text: str) -> float:
        return earned(index, timed([], repeated, task, index, text, max_turns) or [text])

    indices = [*range(NUM_CHECKED * 9 // 10), *range(HELD_OUT_FROM, HELD_OUT_FROM + NUM_CHECKED // 10)]
    prompts = [timed(prompt_s, task.prompt, index) for index in indices]
    has_grader = not question.spec.has_reward_code  # otherwise the grader's rewards are not the recipe's
    references = [(timed([], task.references, index) or ())[:max_turns] if has_grader else () for index in indices]
    right = [earned(index, answers) for index, answers in zip(indices, references, strict=True) if answers]
    wrong = [earned_by(index, text) for index in indices for text in WRONG]
    baselines, exploits = baseline_rewards(
        [
            Task(prompt or "", answers[0] if len(answers) == 1 else "", task.member(index).name)
            for index, prompt, answers in zip(indices, prompts, references, strict=True)
        ],
        lambda position, text: earned_by(indices[position], text),
    )
    if is_multi_turn(environment) and max_turns == 1:
        problems["it is multi-turn, and the recipe gives it no second turn: set [environment] max_turns"] = None
    if prompts != [timed([], task.prompt, index) for index in indices]:
        problems["a prompt changed when it was asked for again: receivers would refuse its groups"] = None
    if len(set(prompts)) < NUM_CHECKED // 10 and not question.spec.has_tools:  # a reset may add the task
        problems[f"only {len(set(prompts))} of {NUM_CHECKED} prompts differ: there is little to learn"] = None
    if right and statistics.fmean(right) <= statistics.fmean(wrong):
        problems["right answers earn no more than wrong ones: check grader, columns and extract"] = None
    lengths = [fewest_tokens(text) for answers in references for text in answers]
    if (num_long := sum(length > question.max_new_tokens for length in lengths)) > len(lengths) // 10:
        problems[
            f"{num_long} of {len(lengths)} reference answers can't be earned: they have up to {max(lengths)} tokens or more, "
            f"and sampling.max_new_tokens is {question.max_new_tokens}. Raise it, "
            "or take the final answer alone as the reference"
        ] = None
    problems |= dict.fromkeys([*exploits, *nondeterminism(task, indices[:NUM_REPEATED], max_turns)])
    texts = [prompt for prompt in prompts if prompt is not None]
    return CheckReply(
        name=environment.name,
        version=environment.version,
        members=dict(Counter(task.member(index).name for index in indices)),
        num_distinct=len(set(texts)),
        longest_characters=max(map(len, texts), default=0),
        reference=statistics.fmean(right) if right else -1.0,
        wrong=statistics.fmean(wrong),
        prompt_s=statistics.fmean(prompt_s),
        reward_s=statistics.fmean(reward_s),
        slowest_s=max(*prompt_s, *reward_s),
        problems=tuple(problems),
        num_turns=max(1, *map(len, references)),
        for_nothing=baselines,
        has_reward_code=not has_grader,
    )


def fewest_tokens(text: str) -> int:
    """Return about the fewest tokens that a tokenizer needs: one for each word, three digits, or two signs."""
    return len(re.findall(r"[^\W\d]+|\d{1,3}|[^\w\s]{1,2}", text))


def nondeterminism(task: Guarded, indices: Sequence[int], max_turns: int) -> list[str]:
    """Return which replies and rewards change when the same completions are scored again."""
    problems = []
    again = "when the same completions were scored again: receivers would refuse its groups"
    for index in indices:
        try:
            answers = repeated(task, index, WRONG[0], max_turns)
            if len({replies(task, index, answers) for _ in range(2)}) > 1:
                problems.append(f"a reply changed {again}")
            if len({task.reward(index, answers)[0] for _ in range(2)}) > 1:
                problems.append(f"a reward changed {again}")
        except ConfigError:
            problems.append(f"a conversation ended sooner {again}")
        except RewardFailed:
            continue  # `check` reports it
    return problems


def main() -> int:
    reply_file = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    try:
        request = msgspec.json.decode(sys.stdin.buffer.read(), type=Question)
        if not isinstance(request, ListQuestion):
            restrict(request.spec)  # give up access to the user's files
        match request:
            case ListQuestion(folders):
                reply = ListReply(tuple(registry.entries([Path(folder) for folder in folders])))
            case ShowQuestion() as question:
                reply = show(question)
            case ScoreQuestion() as question:
                reply = score(question)
            case question:
                reply = check(question)
        code = 0
    except P2prlError as error:
        reply = Failure.of(error)
        code = error.exit_code
    # Texts of environments and names of files may hold what UTF-8 can't.
    reply_file.write(json.dumps(msgspec.to_builtins(reply), ensure_ascii=False).encode("utf-8", "replace"))
    reply_file.close()
    return code


if __name__ == "__main__":
    skip_final_collection()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends it, whatever environment code runs
    sys.exit(main())
