"""Answers of the transformers engine that end with a stop string."""

from pathlib import Path

import numpy as np
import pytest
import torch

from p2prl.errors import EngineError
from p2prl.models.builtin import WEIGHTS
from p2prl.models.chat.char_tokenizer import END_ID, PAD_ID
from p2prl.models.load import load_module
from p2prl.models.stop_strings import StopStrings
from p2prl.records import Sampling
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine
from tests import factories
from tests.unit.rollout.test_transformers_engine import EVEN, TOKENIZER, UNEVEN, plain_logprobs


def test_an_answer_ends_with_the_token_that_completes_a_stop_string(tmp_path: Path) -> None:
    module = load_module("builtin:addition", tmp_path, torch.float32)
    stops = StopStrings(("11", "7"), TOKENIZER.decode, (END_ID,))
    engine = TransformersEngine(ModuleWeights(module), TOKENIZER.stop_ids, PAD_ID, stops=stops)
    engine.load(WEIGHTS, factories.BASE)
    hot = Sampling(3.0, 1.0, 0, 8, stops.strings)
    drawn = engine.generate(UNEVEN, 40, hot, seed=3).completions
    ends: set[str] = set()
    for prompt, answers in zip(UNEVEN, drawn, strict=True):
        for answer in answers:
            text = TOKENIZER.decode(answer.token_ids)
            assert stops.matches_finish_reason(answer.token_ids, answer.finish_reason)
            assert "7" not in text[:-1] and "11" not in text[:-1]
            num_tokens = len(answer.token_ids)
            assert answer.finish_reason == "stop" or num_tokens == 8
            if answer.token_ids[-1] != END_ID:
                ends.add(next((string for string in stops.strings if text.endswith(string)), ""))
        expected = plain_logprobs(module, prompt, answers[0], hot)
        np.testing.assert_allclose(np.frombuffer(answers[0].logprobs, "<f4"), expected, atol=1e-4, rtol=0)
    assert ends == {"11", "7", ""}


def test_stop_strings_other_than_it_was_set_up_for_are_refused(tmp_path: Path) -> None:
    module = load_module("builtin:addition", tmp_path, torch.float32)
    engine = TransformersEngine(ModuleWeights(module), TOKENIZER.stop_ids, PAD_ID)
    engine.load(WEIGHTS, factories.BASE)
    with pytest.raises(EngineError, match="stop strings"):
        engine.generate(EVEN, 1, Sampling(1.0, 1.0, 0, 8, ("1",)), seed=3)
