"""IFEval (Zhou et al. 2023, arXiv:2311.07911) as a reward file for `p2prl eval`; ../learning/README.md has the command.

It needs `pip install if-verifiable==0.1.2`, which packages the benchmark's own checkers. Sentences are split by an untrained
Punkt tokenizer, since reward code can't download NLTK's trained one.
"""

import functools
import random

import langdetect
import nltk
from if_verifiable.common import evaluate_instructions
from if_verifiable.ifeval import INSTRUCTION_DICT, instructions_util

langdetect.DetectorFactory.seed = 0
instructions_util._get_sentence_tokenizer = nltk.PunktSentenceTokenizer
nltk.word_tokenize = functools.partial(nltk.word_tokenize, preserve_line=True)


def strict(prompts, completions, instruction_id_list, kwargs, **columns):
    """Prompt-level strict accuracy: 1 if a completion follows all instructions of its prompt."""
    rewards = []
    for row in zip(completions, instruction_id_list, kwargs, prompts, strict=True):
        random.seed(0)  # a checker replaces an argument that it can't use by a random one
        _, scores = evaluate_instructions(*row, INSTRUCTION_DICT)
        rewards.append(scores.binary_strict)
    return rewards
