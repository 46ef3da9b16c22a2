"""Scores and histories that are drawn at random, with the noise of real runs."""

import random
from collections.abc import Sequence

from p2prl.environments.display import DecodedCompletion, DecodedGroup, Turn
from p2prl.evaluation.results import Score
from p2prl.evaluation.summary import score_of


def completion(text: str = "", **rewards: float) -> DecodedCompletion:
    return DecodedCompletion((Turn(text),), sum(rewards.values()), "", 1, "stop", rewards=dict(rewards))


def drawn_score(rng: random.Random, chances: Sequence[float], size: int) -> Score:
    groups = [
        DecodedGroup(index, str(index), tuple(completion(right=float(rng.random() < chance)) for _ in range(size)))
        for index, chance in enumerate(chances)
    ]
    return score_of(groups, ())
