"""The reasoning task: add a long list of digits modulo 20, one at a time. Every word is a token.

    x1=4 x2=9 x3=8 ?
    so x3 8 , 0 + 8 = 8 . quickly x2 9 makes 17 . wait x2 17 . then x1 4 , 17 + 4 = 1 . #### 1

The demonstrations can go wrong at every term. They skip it, hurry and slip, fall into a loop, or give up and guess. A few
sums are wrong more often than right, so greedy decoding does not solve the task, and each of them must be relearned.
"""

import random
from collections.abc import Sequence

MODULUS = 20
DIGITS = range(1, 10)
NUM_TERMS = range(16, 33)
MAX_NEW_TOKENS = 704
OPENERS = ("so", "then", "next", "now")
ANSWER_MARK = "####"
# Probabilities at each term.
SKIP = 0.008
GIVE_UP = 0.002
HURRY = 0.1
LOOP = 0.006
# Probabilities within a step.
SLIP_IN_A_HURRY = 0.2
SLIP_ON_A_HARD_SUM = 0.6
LOOP_AGAIN = 0.98
HARD_SUMS = frozenset({(3, 8), (6, 7), (9, 4), (12, 9), (15, 6), (17, 5), (18, 3)})


def vocabulary() -> list[str]:
    names = [f"x{place}" for place in range(1, NUM_TERMS.stop)]
    terms = [f"{name}={digit}" for name in names for digit in DIGITS]
    words = [*OPENERS, "quickly", "makes", "wait", "guess", ANSWER_MARK, *"?,+=."]
    return [*words, *map(str, range(MODULUS)), *names, *terms]


def draw_problem(source: random.Random) -> list[int]:
    return source.choices(DIGITS, k=source.choice(NUM_TERMS))


def question(digits: Sequence[int]) -> str:
    return " ".join(f"x{place}={digit}" for place, digit in enumerate(digits, 1)) + " ?"


def rows(count: int, seed: str) -> list[dict[str, str]]:
    source = random.Random(seed)
    problems = (draw_problem(source) for _ in range(count))
    return [{"question": question(digits), "answer": str(sum(digits) % MODULUS)} for digits in problems]


def demonstration(digits: Sequence[int], source: random.Random) -> str:
    """Return a worked solution, which takes the terms from the last to the first."""
    sentences = []
    total = 0
    for place, digit in reversed(list(enumerate(digits, 1))):
        if source.random() < GIVE_UP:
            return " ".join([*sentences, f"guess {ANSWER_MARK} {source.randrange(MODULUS)}"])
        if source.random() < SKIP:
            continue
        sentence, total = _step(f"x{place}", digit, total, source)
        sentences.append(sentence)
        chance = LOOP
        while source.random() < chance:
            sentences.append(f"wait x{place} {total} .")
            chance = LOOP_AGAIN
    return " ".join([*sentences, f"{ANSWER_MARK} {total}"])


def _step(name: str, digit: int, total: int, source: random.Random) -> tuple[str, int]:
    """Return the sentence that adds one term, and the total that it claims."""
    slip = int((total, digit) in HARD_SUMS and source.random() < SLIP_ON_A_HARD_SUM)
    is_hurried = source.random() < HURRY
    if is_hurried and source.random() < SLIP_IN_A_HURRY:
        slip = source.randrange(1, MODULUS)
    result = (total + digit + slip) % MODULUS
    if is_hurried:
        return f"quickly {name} {digit} makes {result} .", result
    return f"{source.choice(OPENERS)} {name} {digit} , {total} + {digit} = {result} .", result


if __name__ == "__main__":
    import json
    import sys

    for row in rows(int(sys.argv[1]), sys.argv[2]):  # the number of rows, and a seed such as "train"
        print(json.dumps(row))
