"""The key by which a recipe's file admits its holder to the swarm. Pure.

The key belongs to the file and not to the recipe. It is no part of the swarm's id, and it is removed when the file is loaded,
so that it reaches no peer, model card or archive.
"""

import re

NAME = "admission_key"
KEY_BYTES = 16
VALUE = f"[0-9a-fA-F]{{{2 * KEY_BYTES}}}"
WARNING = "Keep this file private: its holder can join the swarm until the first `swarm revoke`."
_LINE = re.compile(rf"""^(?P<start>[ \t#]*)["']?{NAME}["']?[ \t]*=[ \t"']*(?P<key>{VALUE})\b.*\n?""", re.MULTILINE)


def key_in(text: str) -> bytes:
    """Return the key in a file's text; b"" if it has none, or only in a comment."""
    keys = (line["key"] for line in _LINE.finditer(text) if "#" not in line["start"])
    return bytes.fromhex(next(keys, ""))


def without_key(text: str) -> str:
    return _LINE.sub("", text)


def with_key(text: str, key: bytes) -> str:
    """Write the key, if there is one, above the first setting."""
    if not key:
        return text
    line = f'{NAME} = "{key.hex()}"  # {WARNING}\n'
    return re.sub(r"\A([ \t]*(#.*)?\n)*", lambda header: header[0] + line, text, count=1)
