import pytest

from p2prl.environments.graders.math import MathGrader
from p2prl.environments.protocol import package_version
from p2prl.errors import ConfigError


@pytest.fixture(scope="module")
def grader() -> MathGrader:
    return MathGrader()


@pytest.mark.parametrize(
    ("right", "answer", "reward"),
    [
        (r"\frac{3}{4}", "So it is 0.75", 1.0), (r"\frac{3}{4}", r"$\frac{6}{8}$", 1.0), (r"\frac{3}{4}", "4", 0.0),
        ("x^2 - 1", r"\boxed{(x-1)(x+1)}", 1.0), (r"3\sqrt{2}", r"$\sqrt{18}$", 1.0), ("12", "I get 12", 1.0),
        ("12", "", 0.0), ("12", "no idea", 0.0), ("12", "13 or 11", 0.0), (r"\boxed{5}", "5", 1.0),
    ],
)  # fmt: skip
def test_equal_expressions_are_right(grader: MathGrader, right: str, answer: str, reward: float) -> None:
    assert grader.grade(grader.gold(right, "row 1"), answer)[0] == reward


@pytest.mark.parametrize(
    "answer", ["9**9**9**9", "$10^{10^{10}}$", "$2^{10000000000}$", "$1000000!$", "$3!!!$", "1" * 60, "$2^{(9^9)}$"]
)
def test_huge_numbers_are_not_worked_out(grader: MathGrader, answer: str) -> None:
    reward, detail = grader.grade(grader.gold("7", "row 1"), answer)
    assert reward == 0.0
    assert "too large" in detail


def test_a_row_without_mathematics_is_named(grader: MathGrader) -> None:
    with pytest.raises(ConfigError, match="the answer of row 3, ''"):
        grader.gold("", "row 3")


def test_its_version_is_that_of_math_verify(grader: MathGrader) -> None:
    assert package_version(grader.package).startswith("math-verify==")
    assert grader.grade(grader.gold("7", "row 1"), grader.reference(grader.gold("7", "row 1")))[0] == 1.0


@pytest.mark.parametrize("answer", ["9" * 60 + "!", "9^{9^{9}}", "99999!", "2^{99999}"])
def test_a_right_answer_too_large_to_work_out_is_a_sentence(answer: str) -> None:
    with pytest.raises(ConfigError, match="too large to work out"):
        MathGrader().gold(answer, "row 1")


@pytest.mark.parametrize(
    ("right", "worked_out", "not_worked_out"),
    [
        (r"3\sqrt{7}", (r"$\sqrt7 \cdot 3$", r"$\sqrt{63} = 3\sqrt{7}$"), (r"$\sqrt{63}$", "7.937253933193772")),
        ("x^2 - 11x + 28", ("$28-11x+x^2$", "$(x-4)(x-7) = x^2-11x+28$"), ("$(x-4)(x-7)$", "$x^2-4x-7x+28$")),
        (r"\frac{3}{4}", ("3/4", "0.75", r"$-\frac{-3}{4}$"), (r"$\frac{6}{8}$", r"$\frac12+\frac14$")),
        (r"\frac{\sqrt{3}}{2}", (r"$\frac12\sqrt3$",), (r"$\sqrt{\frac34}$",)),
        ("-2", ("x = -2", "$x=-2$", "-2.0"), ("$9x+16=-2$", "$x=-4+2$")),
        ("11", ("$5+6=11$",), ("$5+6$", "$11 = 5+6$")),
        ("60", (r"$60\text{ cm}^2$",), (r"$5\cdot12$", r"$\frac{120}{2}$")),
        ("$1, 2$", ("$x=1$ or $x=2$", "$2, 1$"), ()),
    ],
)  # fmt: skip
def test_with_same_form_an_answer_must_be_worked_out(
    grader: MathGrader, right: str, worked_out: tuple[str, ...], not_worked_out: tuple[str, ...]
) -> None:
    strict = MathGrader(same_form=True)
    gold = strict.gold(right, "row 1")
    for answer in (*worked_out, strict.reference(gold)):
        assert strict.grade(gold, answer) == (1.0, "right"), answer
    for answer in not_worked_out:
        assert grader.grade(gold, answer)[0] == 1.0, answer
        assert "not worked out" in strict.grade(gold, answer)[1], answer


@pytest.mark.parametrize(
    ("prompt", "right", "copies", "answers"),
    [
        (r"Compute $36 \div 3$.", "12", (r"It is $36\div3$", r"$(36\,\div 3)$"), (r"$36 \div 3 = 12$", "12.0")),
        ("Compute 36/3.", "12", ("36/3",), ("Compute 36/3. It is 12.",)),
        (r"Write $\dfrac{1}{4}$ as a decimal.", "0.25", (r"\boxed{\frac14}", "$1/4$", r"$25\%$"), ("0.25", "$.25$")),
        ("Write 0.25 as a fraction.", r"\frac{1}{4}", ("0.25",), ("1/4",)),
        ("What is the greatest common divisor of 12 and 6?", "6.0", (), ("6", "Of 12 and 6 it is $6$.")),
        ("Find the derivative of $e^x$.", "e^{x}", (), ("$e^x$",)),
    ],
)
def test_with_no_copy_an_answer_must_not_stand_in_the_prompt(
    grader: MathGrader, prompt: str, right: str, copies: tuple[str, ...], answers: tuple[str, ...]
) -> None:
    strict = MathGrader(same_form=True, no_copy=True)
    gold = strict.for_prompt(strict.gold(right, "row 1"), prompt)
    for answer in (*answers, strict.reference(gold)):
        assert strict.grade(gold, answer) == (1.0, "right"), answer
    for answer in (prompt, *copies):
        assert grader.grade(grader.for_prompt(grader.gold(right, "row 1"), prompt), answer)[0] == 1.0, answer
        assert strict.grade(gold, answer)[0] == 0.0, answer


@pytest.mark.parametrize(
    ("prompt", "right", "answer"),
    [
        ("Solve $8 - x = 4$.", "4", r"\boxed{x = 4}"),
        ("A pen costs $2.50. How much is left of $5?", "2.5", "2.50"),
        ("Which is larger, 2/3 or 3/4?", r"\frac{3}{4}", "3/4"),
        ("What is half of 1.5?", "0.75", "3/4"),
        ("What is 1 + 2? The answer is 3\nWhat is 5 - 2?", "3", "The answer is 3"),
    ],
)
def test_no_copy_takes_honest_answers(prompt: str, right: str, answer: str) -> None:
    strict = MathGrader(same_form=True, no_copy=True)
    assert strict.grade(strict.for_prompt(strict.gold(right, "row 1"), prompt), answer) == (1.0, "right")
