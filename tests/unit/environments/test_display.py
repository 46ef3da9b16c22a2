"""Answers as people read them say which version of the model drew which part."""

from collections.abc import Sequence

from p2prl.environments.display import Piece, decode_completions
from p2prl.records import Completion, Segment, Trajectory, Version


class Letters:
    """Decodes a token to a letter."""

    async def texts(self, parts: Sequence[tuple[int, ...]]) -> tuple[str, ...]:
        return tuple("".join(chr(token) for token in part) for part in parts)


def answer(text: str, *segments: Segment) -> Trajectory:
    return Trajectory(Completion(tuple(map(ord, text)), b"", segments, "stop"), 1.0, "")


async def test_each_part_of_an_answer_names_its_version() -> None:
    versions = (Version(1, 7, b""), Version(1, 9, b""))
    several = answer("abcdXYef", Segment(0, 3), Segment(1, 1), Segment(1, 2, drawn=False), Segment(1, 2))
    one = answer("gh", Segment(1, 2))
    first, second = await decode_completions(Letters(), [several, one], versions)
    assert [turn.text for turn in first.turns] == ["abcd", "XY", "ef"]
    assert [turn.pieces for turn in first.turns] == [(Piece(7, "abc"), Piece(9, "d")), (), (Piece(9, "ef"),)]
    assert [turn.pieces for turn in second.turns] == [()]
