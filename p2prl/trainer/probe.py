"""Compare the log-probs that the trainer computes for a recipe with those of plain transformers, on a few tokens."""

from pathlib import Path

import torch

from p2prl.errors import ConfigError, P2prlError
from p2prl.models.load import prepare
from p2prl.models.reference import NUM_NEW_TOKENS, PlainModel, probe_prompts
from p2prl.recipe import Recipe
from p2prl.trainer.model.layers import no_weight_grads
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy

# These bound the mean difference of log-probs, for each value of `learner.compute`.
TOLERANCES = {"float32": 0.01, "bfloat16": 0.2}
NUM_COMPLETIONS = 3  # With this many completions, the trainer shares their prompt.


def probe_trainer(recipe: Recipe, cache: Path) -> tuple[float, list[str]]:
    """Return the mean difference, and notes on fast paths that are off. Raises ConfigError if the trainer is wrong."""
    files = prepare(recipe.model.source, cache, lambda _: None)
    assert files.folder is not None, "the built-in policy is not probed"
    prompt, text = probe_prompts(files.folder)
    completions = [text[first : first + NUM_NEW_TOKENS] for first in range(1, 1 + NUM_COMPLETIONS)]
    try:
        policy = Policy.load(recipe, cache)
        actual = _logprobs(policy, prompt, completions)
        with no_weight_grads():
            actual.sum().backward()
        expected = PlainModel(files).all_logprobs([(prompt, completion) for completion in completions])
    except P2prlError:
        raise
    except Exception as error:  # Model code raises errors of every kind.
        reason = f"{type(error).__name__}: {str(error)[:300]}"
        raise ConfigError(f"the trainer can't run this model: {reason}; use another model") from error
    gap = float((actual.detach() - expected).abs().mean())
    if not gap <= TOLERANCES[policy.compute]:
        remedy = 'set learner.compute = "float32", or ' if policy.compute != "float32" else ""
        raise ConfigError(
            f"the trainer's log-probs differ from plain transformers by {gap:.2g} in the mean; {remedy}use another model"
        )
    return gap, policy.notes


def _logprobs(policy: Policy, prompt: list[int], completions: list[list[int]]) -> torch.Tensor:
    """Return the log-probs of all completions' tokens, as a training step computes them."""
    ids = torch.tensor([[*prompt, *completion] for completion in completions])
    is_completion = torch.arange(ids.shape[1]).expand_as(ids) >= len(prompt)
    rows, positions = is_completion.nonzero(as_tuple=True)
    tokens = Tokens(ids[rows, positions], torch.ones(len(rows)), rows, len(ids))
    return policy.head.logprobs(policy.completion_states(ids, rows, positions), tokens)[0]
