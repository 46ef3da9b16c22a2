"""Refuse a bundle that holds an API key or a password, before any member gets it. Pure.

It finds the values of this machine's secret variables, keys of a well-known form, and literals under a telling name. A
comment exempts its line, or the file that it names.
"""

import functools
import re
from collections.abc import Collection, Iterator, Mapping

from p2prl.errors import ConfigError

OVERRIDE = "not a secret"
MIN_CHARACTERS = 8
MAX_SEARCHED_BYTES = 2**22  # larger files are searched for the variables' values only
_SECRET_NAME = re.compile(r"(?:^|_)(?:API_?KEY|KEY|TOKEN|SECRET|PASSW(?:OR)?D|PASS|PAT|CREDENTIALS?)(?:_?\d+)?$", re.I)
_OF_TOKENIZER = re.compile(r"(?:^|_)(?:BOS|EOS|EOT|PAD|UNK|SEP|CLS|MASK|START|STOP|END)_TOKEN$", re.I)
_EXEMPT_FILE = re.compile(rb"^# %b: (.+?) *$" % OVERRIDE.encode(), re.M)
# detect-secrets has no rules for model providers. For the rest, its rules refuse placeholders or miss files from Windows.
_OTHER_FORMS = re.compile(
    rb"\b(?:sk-|gsk_|xai-|nvapi-|pplx-|r8_|github_pat_|glpat-)(?=[\w-]{0,64}\d)[\w-]{20}"
    rb"|\bhf_[A-Za-z0-9]{30}|\bsk-[\w-]{0,16}[A-Za-z]{20}|\bAIza[\w-]{35}"
    rb"|-----BEGIN [A-Z ]{0,16}PRIVATE KEY"
    rb"|\bBearer (?=[\w.-]{0,64}\d)[\w.-]{16}"
    rb"|://[\w.-]{1,64}:[^\s/@{}$%\"']{6,99}@"
    rb"|[?&](?:api[_-]?key|key|token)=[\w-]{16}"
)
# After the name: `= "..."` with or without a type, `": "..."`, `"] = "..."`, or the default of `getenv("...", "...")`.
_GIVEN = rb"""(?:(?:["']\]?|: ?str)?\s{0,8}[:=]|["'],)\s{0,64}"""
_NAMED = (
    rb"""(?i)(?:api[_-]?key|secret(?:_key)?|passw(?:or)?d)%(given)b%(quote)b(?:(?=[^\s"']{0,64}\d)[^\s"'{}]{8}|[a-z]{20})"""
    rb"""|(?:key|token|credentials?)%(given)b%(quote)b[\w.+/-]{0,24}(?=[a-z]{0,15}\d)(?=\d{0,15}[a-z])[a-z\d]{16}"""
)
_IN_CODE = re.compile(_NAMED % {b"given": _GIVEN, b"quote": rb"""b?["']"""})
_IN_SETTINGS = re.compile(_NAMED % {b"given": _GIVEN, b"quote": rb"""["']?"""})
_SETTINGS = re.compile(r"\.(?:env|ya?ml|toml|ini|cfg)$|(?:config|settings|secrets?|credentials)\.json$")


def secret_variables(environ: Mapping[str, str], named: Collection[str] = ()) -> dict[str, str]:
    """Return the environment variables that hold secrets: by their names, or since the owner has `named` them."""
    return {
        name: value
        for name, value in sorted(environ.items())
        if len(value) >= MIN_CHARACTERS
        if name in named or (_SECRET_NAME.search(name) and not _OF_TOKENIZER.search(name))
    }


def refuse_secrets(files: Mapping[str, bytes], variables: Mapping[str, str]) -> None:
    """Raises ConfigError with the place of the first secret, but never its value."""
    code = (content for name, content in files.items() if name.endswith(".py"))
    exempt = {name for content in code for name in _EXEMPT_FILE.findall(content)}
    for name, content in files.items():
        for start, end, variable in _findings(name, content, variables):
            if OVERRIDE.encode() in content[end:].partition(b"\n")[0] or (name.encode() in exempt and not variable):
                continue
            line = content.count(b"\n", 0, start) + 1
            target = re.match(rb"\s*([A-Za-z_]{1,40}) = ", content[content.rfind(b"\n", 0, start) + 1 : end])
            what = f"the value of the variable {variable}" if variable else "a key or password"
            exemption = f"end the line with: # {OVERRIDE}"
            if not variable and not name.endswith(".py"):
                exemption = f"add this line to the reward file: # {OVERRIDE}: {name}"
            raise ConfigError(
                f"line {line} of {name} holds {what}{f' in {target[1].decode()}' if target else ''}, and every member of "
                f'the swarm could read it. Read it with os.environ["{variable or "NAME"}"], and list that name in each '
                f"learner's setting reward.secrets. If it is harmless, {exemption}"
            )


def _findings(name: str, content: bytes, variables: Mapping[str, str]) -> Iterator[tuple[int, int, str]]:
    for variable, value in variables.items():
        matches = re.finditer(re.escape(value.encode(errors="surrogateescape")), content)
        yield from ((*match.span(), variable) for match in matches)
    if len(content) > MAX_SEARCHED_BYTES:
        return
    by_name = [_IN_CODE] if name.endswith(".py") else [_IN_SETTINGS] if _SETTINGS.search(name) else []
    for pattern in (*_service_forms(), _OTHER_FORMS, *by_name):
        yield from ((*match.span(), "") for match in pattern.finditer(content))


@functools.cache
def _service_forms() -> list[re.Pattern[bytes]]:
    """Return the rules of detect-secrets that match a service's prefix. Its others also match hashes and base64 in data."""
    from detect_secrets.plugins import aws, discord, github_token, mailchimp, npm, sendgrid, slack, square_oauth, stripe

    detectors = (
        aws.AWSKeyDetector,
        discord.DiscordBotTokenDetector,
        github_token.GitHubTokenDetector,
        mailchimp.MailchimpDetector,
        npm.NpmDetector,
        sendgrid.SendGridDetector,
        slack.SlackDetector,
        square_oauth.SquareOAuthDetector,
        stripe.StripeDetector,
    )
    patterns = (pattern for detector in detectors for pattern in detector().denylist)
    return [re.compile(pattern.pattern.encode(), pattern.flags & ~re.UNICODE) for pattern in patterns]
