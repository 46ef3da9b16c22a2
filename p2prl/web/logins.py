"""Logins to the control API: the token, one-time codes, session cookies.

Invariants: comparisons take constant time. A cookie is an expiry and its HMAC under a key made from the token, so
sessions outlive a restart, end with the token, and nothing is stored.
"""

import hashlib
import hmac
import os
import secrets
import shlex
from pathlib import Path

from p2prl.errors import ConfigError
from p2prl.runtime.bounded import BoundedDict

CODE_S = 60.0
MAX_CODES = 16
SESSION_S = 30 * 86400.0
MIN_TOKEN_CHARS = 32


class Logins:
    def __init__(self, token: str) -> None:
        if len(token) < MIN_TOKEN_CHARS:
            raise ConfigError(
                f"the API token has {len(token)} characters, {MIN_TOKEN_CHARS} at least; delete it for a new one"
            )
        self._token = token.encode()
        self._key = hashlib.blake2b(self._token, person=b"p2prl-session").digest()
        self._codes = BoundedDict[str, float](MAX_CODES)  # expiry time, by code

    def is_token(self, text: str) -> bool:
        return hmac.compare_digest(text.encode(), self._token)

    def issue_code(self, now: float) -> str:
        """Return a code for one login. It replaces the oldest when there are MAX_CODES."""
        code = secrets.token_urlsafe(24)
        self._codes[code] = now + CODE_S
        return code

    def redeem(self, code: str, now: float) -> bool:
        """Use up a code; False when it is wrong or too old."""
        matches = [known for known in self._codes if hmac.compare_digest(known.encode(), code.encode())]
        return bool(matches) and self._codes.pop(matches[0]) > now

    def session(self, now: float) -> str:
        """Return the cookie of a new session."""
        until = str(int(now + SESSION_S))
        return f"{until}.{self._mac(until)}"

    def is_session(self, cookie: str, now: float) -> bool:
        until, _, mac = cookie.partition(".")
        good = hmac.compare_digest(mac.encode(), self._mac(until).encode())
        return good and until.isascii() and until.isdigit() and len(until) < 16 and int(until) > now

    def _mac(self, until: str) -> str:
        return hmac.new(self._key, until.encode(), "sha256").hexdigest()


def ensure_token(path: Path) -> str:
    """Return the token in the file, or write a new one. Raises ConfigError when others can read it."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(secrets.token_urlsafe(32) + "\n")
    except FileExistsError:
        if path.stat().st_mode & 0o077:
            command = f"chmod 600 {shlex.quote(str(path))}"
            raise ConfigError(f"the API token {path} can be read by others. Run: {command}") from None
    except OSError as error:
        raise ConfigError(f"can't write the API token {path}: {error.strerror}") from None
    return path.read_text("utf-8").strip()
