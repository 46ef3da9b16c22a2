"""Schemas are part of prompts. The expected ones are those of transformers 5.19, with their order of keys."""

import datetime
import enum
import json
from collections.abc import Sequence
from typing import Any, Literal

import pytest

from p2prl.founder_code.tool_schema import tool_schema

Unit = enum.Enum("Unit", {"C": "celsius"})


def tool_with(hint):
    def tool(x: hint):
        """Do it.

        Args:
            x: Any.
        """

    return tool


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (datetime.date, {"type": "object"}),
        (Unit, {"type": "object"}),
        (Any, {}),
        (str | int | None, {"type": ["integer", "string"], "nullable": True}),
        (list[Unit] | bool, {"anyOf": [{"type": "array", "items": {"type": "object"}}, {"type": "boolean"}]}),
        (Literal["a", 1], {"type": ["string", "integer"], "enum": ["a", 1]}),
        (tuple[int, Any], {"type": "array", "prefixItems": [{"type": "integer"}, {}]}),
        (dict[str, float], {"type": "object", "additionalProperties": {"type": "number"}}),
    ],
)
def test_an_arguments_type(hint, expected):
    schema = tool_schema(tool_with(hint))["function"]["parameters"]["properties"]["x"]
    assert json.dumps(schema) == json.dumps(expected | {"description": "Any."})


@pytest.mark.parametrize("hint", [Sequence[int], tuple[int], tuple[int, ...], Literal[b"a"]])
def test_a_type_that_older_nodes_refuse_is_refused(hint):
    with pytest.raises(ValueError, match="has no JSON schema"):
        tool_schema(tool_with(hint))


def test_a_whole_schema():
    def search(query: str, order: str = "new") -> datetime.date:
        """Search.

        Args:
            query: The query,
                such as
                author: Knuth
            order: The order (choices: ["new", " old"])

        Returns:
            The day.
        """

    properties = {
        "query": {"type": "string", "description": "The query, such as"},
        "order": {"type": "string", "enum": ["new", "old"], "description": "The order"},
    }
    function = {
        "name": "search",
        "description": "Search.",
        "parameters": {"type": "object", "properties": properties, "required": ["query"]},
        "return": {"type": "object", "description": "The day."},
    }
    assert json.dumps(tool_schema(search)) == json.dumps({"type": "function", "function": function})
