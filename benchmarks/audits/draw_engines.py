"""How often the check of dictated draws errs, by engine, precision of the learner and length of answers, with SmolLM2.

In: an engine as ENGINE:DTYPE, a number of groups of short and of long answers. Out: lines appended to a file, which a later
run goes on from; from the file, a table. The engine runs as in a node, in a process of its own. A learner checks each group
in float32 and in bfloat16.

    python -m benchmarks.audits.draw_engines FILE vllm:bfloat16 96 24
    python -m benchmarks.audits.draw_engines FILE

The prompts are others than those that the check's limits were set by. `draw_rates` explains "own dice", "typed" and "phrase".
"""

import asyncio
import json
import sys
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest import mock

import structlog
import torch

from benchmarks.audits.draw_rates import OTHER, phrase, step_of, typed
from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from p2prl.config import NodeConfig, RolloutSection
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.load import prepare
from p2prl.recipe import Recipe
from p2prl.records import Group, Sampling, Version
from p2prl.rollout import engine_client
from p2prl.rollout.engine_client import EngineClient, engine_child
from p2prl.rollout.messages import Generated
from p2prl.runtime.paths import Home
from p2prl.trainer import audits
from p2prl.trainer.model.policy import Policy
from p2prl.trust.audits import LOG_LIMIT, log_likelihood_ratio
from p2prl.trust.logprob_check import LogprobCheck

SEED = 11  # of the worker, and so of its prompts
PER_CALL = 2  # groups
LEARNERS = ("float32", "bfloat16")
HEAD = (
    "| engine | learner | tokens an answer (longest) | honest groups refused | own dice taken | typed taken "
    "| phrase taken | groups until out, at most |"
)


def recipes() -> dict[str, Recipe]:
    found, _ = plain_recipe("smollm2-chain-sum")
    short = found.model_copy(update={"sampling": found.sampling.model_copy(update={"draws": "dictated"})})
    told = found.environment.model_copy(update={"name": "reasoning_gym:gsm_symbolic", "params": {}})
    sampling = short.sampling.model_copy(update={"max_new_tokens": 384})
    return {"short": short, "long": short.model_copy(update={"environment": told, "sampling": sampling})}


class NodeEngine:
    """The engine process of a node, for a `Sampler`."""

    def __init__(self, runner: asyncio.Runner, client: EngineClient, version: Version) -> None:
        self._runner, self._client, self.version = runner, client, version

    def generate(
        self, ids: Sequence[Any], num_answers: int, sampling: Sampling, seed: int, numbers: Sequence[Numbers]
    ) -> Generated:
        prompts = [tuple(each) for each in ids]
        drawn = self._runner.run(self._client.generate(self.version, prompts, num_answers, seed, numbers))
        assert isinstance(drawn, Generated)
        return drawn


@contextmanager
def engine_of(recipe: Recipe, engine: str) -> Iterator[Sampler]:
    """Start an engine as in a node, with the model loaded."""
    home, (name, dtype) = Home.locate(), engine.split(":")
    files = prepare(recipe.model.source, home.models, print)
    version = Version(0, 0, files.hash)
    with tempfile.TemporaryDirectory() as folder, asyncio.Runner() as runner:
        config = NodeConfig(rollout=RolloutSection(engine=name, dtype=dtype))  # pyright: ignore[reportArgumentType]
        state = Home.locate(Path(folder))
        state.state.mkdir(parents=True, exist_ok=True)
        state.cache.mkdir(parents=True, exist_ok=True)
        state.models.symlink_to(home.models)
        client = EngineClient(engine_child(1, None), state, config, recipe, 1, structlog.get_logger())
        sampler = Sampler(recipe, home.models, SEED + zlib.crc32(engine.encode()))
        try:
            runner.run(client.start(sampler.tokenizer.stop_ids, sampler.tokenizer.pad_id))
            runner.run(client.load(files.weights, version))
            sampler.engine = NodeEngine(runner, client, version)  # pyright: ignore[reportAttributeAccessIssue]
            yield sampler
        finally:
            runner.run(client.stop())


class Scorer:
    """A learner that checks the same answers several times, with one pass."""

    def __init__(self, recipe: Recipe) -> None:
        self.recipe, self.policy = recipe, Policy.load(recipe, Home.locate().models)
        self._score, self._known = audits._score, dict[bytes, torch.Tensor]()

    def _remembered(
        self, policy: Policy, rows: Any, picked: torch.Tensor, row: torch.Tensor, offset: torch.Tensor
    ) -> torch.Tensor:
        ends = rows.prompt_length[picked] + rows.batch.mask[picked].sum(1)
        keys = [ids[:end].numpy().tobytes() for ids, end in zip(rows.ids[picked], ends, strict=True)]
        if not self._known.keys() >= {*keys}:
            scores = self._score(policy, rows, picked, row, offset)
            self._known |= {key: scores[:, row == number] for number, key in enumerate(keys)}
        return torch.cat([self._known[key] for key in keys], 1)

    def _bets(self, groups: Sequence[Group], swarm: bytes) -> list[float]:
        with mock.patch.object(audits, "_score", self._remembered):
            found = audits.check_sampling(self.policy, step_of(groups, self.policy.version), self.recipe, swarm)
        return [round(log_likelihood_ratio(evidence), 2) for evidence in found]

    def score(self, groups: Sequence[Group], compute: str) -> dict[str, list[float]]:
        """Return the bet against each group as it is, with other numbers, with typed answers and with a phrase."""
        self._known.clear()
        self.policy._learner, swarm = self.recipe.learner.model_copy(update={"compute": compute}), self.recipe.swarm_id
        found = {"honest": self._bets(groups, swarm), "dice": self._bets(groups, OTHER)}
        found["typed"] = self._bets(list(map(typed, groups)), swarm)
        with phrase():
            return found | {"phrase": self._bets(groups, swarm)}


def measure(file: Path, kind: str, engine: str, num_groups: int) -> None:
    """Append a line for each part of the groups that the file lacks."""
    done = {row["first"] for row in read(file) if (row["kind"], row["engine"]) == (kind, engine)}
    parts = [first for first in range(0, num_groups, PER_CALL) if first not in done]
    if not parts:
        return
    recipe, (_, dtype) = recipes()[kind], engine.split(":")
    lowest = recipe.sampling.model_copy(update={"precisions": (dtype,)})  # the narrowest limits that take this engine
    recipe = recipe.model_copy(update={"sampling": lowest})
    scorer = Scorer(recipe)
    with engine_of(recipe, engine) as sampler:
        for first in parts:
            groups = [group for group, _ in sampler.draw(range(first, min(first + PER_CALL, num_groups)), first)]
            lengths = [len(each.completion.token_ids) for group in groups for each in group.trajectories]
            about = {"kind": kind, "engine": engine, "first": first, "lengths": lengths}
            about["date"] = datetime.now().date().isoformat()
            lines = [about | {"learner": compute} | scorer.score(groups, compute) for compute in LEARNERS]
            with file.open("a") as results:
                results.writelines(json.dumps(line) + "\n" for line in lines)
            print(f"{engine}, {kind}: {first + len(groups)} groups", flush=True)


def read(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def groups_until_out(bets: Sequence[float]) -> int:
    """Return the longest run of groups before a worker of such groups is out; 0 if it never is."""
    test, longest, begun = LogprobCheck(), 0, 0
    for number, bet in enumerate(bets, 1):
        if test.is_implausible("maker", [bet]):
            longest, begun = max(longest, number - begun), number
    return longest


def table(rows: Sequence[dict[str, Any]]) -> str:
    lines, found = [HEAD, "|---" * (HEAD.count("|") - 1) + "|"], defaultdict[Any, list[dict[str, Any]]](list)
    for row in rows:
        found[row["kind"], row["engine"], row["learner"]].append(row)
    for (_, engine, learner), parts in sorted(found.items(), reverse=True):
        bets = {kind: [bet for row in parts for bet in row[kind]] for kind in ("honest", "dice", "typed", "phrase")}
        beyond = {kind: sum(bet > LOG_LIMIT for bet in each) for kind, each in bets.items()}
        lengths, count = sorted(length for row in parts for length in row["lengths"]), len(bets["honest"])
        lines.append(
            f"| {engine.replace(':', ' ')} | {learner} | {lengths[len(lengths) // 2]} ({lengths[-1]}) | "
            f"{beyond['honest']} of {count} | {count - beyond['dice']} | {count - beyond['typed']} | "
            f"{count - beyond['phrase']} | {', '.join(str(groups_until_out(bets[kind]) or '-') for kind in list(bets)[1:])} |"
        )
    return "\n".join(lines)


def main(file: Path, engine: str = "", *numbers: str) -> None:
    torch.set_num_threads(1)
    engine_client.SILENCE_TIMEOUT_S = 3600.0  # the machine may have other work
    for kind, number in zip(recipes(), map(int, numbers), strict=False):
        measure(file, kind, engine, number)
    print(table(read(file)))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
