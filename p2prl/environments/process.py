"""The environment process: makes prompts and scores completions, away from the daemon's event loop and memory.

It needs PYTHONHASHSEED=0, without which some data sets differ between machines.

    python -m p2prl.environments.process FD SOURCE CACHE SPEC_JSON [STOP_STRINGS_JSON [TEMPLATE_OPTIONS_JSON]]

The process gives up access to the user's files before it loads environments, and network access before it reads peers'
completions.
"""

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from p2prl.data.image_file import ImageFiles
from p2prl.environments.isolation.confinement import restrict, restrict_for_scoring
from p2prl.environments.isolation.limits import LimitGuard, Limits, RewardFailed
from p2prl.environments.messages import Failed, Ready, Request, Result
from p2prl.environments.mixture import num_held_out_of, period_of
from p2prl.environments.scorer import Scorer, prompt_rules
from p2prl.environments.spec import Spec, UnavailableEnvironment, decode, open_environment
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.load import load_tokenizer
from p2prl.models.stop_strings import StopStrings
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.runtime.heap import skip_final_collection
from p2prl.runtime.text import escape_output

_OUTDATED = ConfigError("an outdated recipe makes no prompts and no rewards. Upgrade it with `p2prl recipe continue`")


def main(fd: int, source: str, cache: Path, spec_json: str, stop_json: str = "[]", options_json: str = "{}") -> int:
    """Return 0 when the daemon closes the pipe, 1 if the process could not start (`Failed` says why)."""
    # Ctrl-C reaches the whole process group; the daemon drains, then closes the pipe.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    pipe: BlockingPipe[Request] = BlockingPipe.inherited(fd, Request)
    try:
        try:
            scorer, ready = _start(source, cache, spec_json, stop_json, restrict, options_json)
            restrict_for_scoring()
        except (P2prlError, ImportError, OSError) as error:
            pipe.send(Failed(str(error)))
            return 1
        pipe.send(ready)
    except PipeClosed:
        return 0
    serve(scorer, pipe)
    return 0


def _start(
    source: str,
    cache: Path,
    spec_json: str,
    stop_json: str,
    drop_file_access: Callable[[Spec], None] = lambda spec: None,
    options_json: str = "{}",
) -> tuple[Scorer, Ready]:
    if os.environ.get("PYTHONHASHSEED") != "0":
        raise P2prlError(
            "the environment process was started without PYTHONHASHSEED=0: its rewards could differ; set it"
        )
    spec = decode(spec_json)
    tokenizer = load_tokenizer(source, cache, msgspec.json.decode(options_json), hides_torch=not spec.may_need_torch)
    drop_file_access(spec)
    environment = (
        UnavailableEnvironment(spec.members[0].name, _OUTDATED) if spec.only_decodes else open_environment(spec)
    )
    stop = msgspec.json.decode(stop_json, type=tuple[str, ...])
    stops = StopStrings(stop, tokenizer.decode, tokenizer.stop_ids) if stop else None
    guard = LimitGuard(Limits())
    tool_format = ToolFormat(tokenizer) if isinstance(tokenizer, FolderTokenizer) else None
    if spec.has_tools and tool_format is None:
        raise ConfigError("the built-in model can't call tools; name another with --model")
    thoughts = tokenizer.thought_marks if isinstance(tokenizer, FolderTokenizer) else None
    scorer = Scorer(
        environment,
        tokenizer,
        guard,
        stops,
        spec.rules,
        guard.within,
        prompts=prompt_rules(spec),
        tool_format=tool_format,
        thoughts=thoughts,
        images=ImageFiles(spec.image_files, list(map(Path, spec.folders))),
    )
    if not spec.only_decodes:
        for digest in scorer.prompt(0).images:  # fails now if the model can't read the environment's prompts
            scorer.images.read(digest.hex())
    if spec.rules.max_turns > 1:
        tokenizer.encode_turn("1", tokenizer.stop_ids[0])  # and if its template takes no second turn
    ready = Ready(
        tokenizer_hash=tokenizer.hash,
        environment_version=environment.version,
        num_prompts=environment.num_prompts,
        stop_ids=tuple(tokenizer.stop_ids),
        pad_id=tokenizer.pad_id,
        period=period_of(environment),
        num_held_out=num_held_out_of(environment),
    )
    return scorer, ready


def handle(scorer: Scorer, request: Request) -> Result | Failed:
    try:
        prompts = map(scorer.prompt, request.indices)
        results = map(scorer.check, request.groups)
        replies = map(scorer.turn, request.turns)
        return Result(
            id=request.id,
            prompts=(*prompts, *map(scorer.opening_prompt, request.openings)),
            results=tuple(results),
            given=(*replies, *map(scorer.encode_results, request.to_encode)),
            read=tuple(map(scorer.read_turn, request.to_read)),
            texts=(
                *scorer.texts(request.parts),
                *map(scorer.verbatim, request.verbatim),
                *map(scorer.decode_prompt, request.prompt_ids),
                *map(scorer.reference, request.references),
            ),
            reward_inputs=tuple(map(scorer.reward_input, request.to_score)),
            preview=request.preview and scorer.preview(*request.preview),
            demonstrations=tuple(
                scorer.demonstrations.encode_all(*request.demonstrations) if request.demonstrations else ()
            ),
            pixels=tuple(map(scorer.pixels, request.pixels)),
            pictures=tuple(map(scorer.picture, request.pictures)),
        )
    except (RewardFailed, ConfigError) as error:
        return Failed(str(error), request.id)


def serve(scorer: Scorer, pipe: BlockingPipe[Request]) -> None:
    while True:
        try:
            pipe.send(handle(scorer, pipe.receive()))
        except PipeClosed:
            return


if __name__ == "__main__":
    skip_final_collection()
    escape_output()
    descriptor, model_source, cache_folder, *rest = sys.argv[1:]
    raise SystemExit(main(int(descriptor), model_source, Path(cache_folder), *rest))
