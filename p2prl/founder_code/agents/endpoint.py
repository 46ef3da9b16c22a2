"""What an agent gets in place of a model."""

import asyncio
from typing import Any


class Endpoint:
    """A model behind OpenAI's API. Training gives an agent one; make your own to run that agent with any server."""

    def __init__(self, base_url: str, name: str, api_key: str = "none") -> None:
        self._base_url = base_url
        self.name = name
        self.api_key = api_key

    @property
    def base_url(self) -> str:
        """The address for a client of your own. In training, it needs the setting `reward.network`."""
        return self._base_url

    def client(self, *, sync: bool | None = None) -> Any:
        """Return an `openai.AsyncOpenAI` in `async` code, and else an `openai.OpenAI`, unless `sync` chooses."""
        import openai  # pyright: ignore[reportMissingImports]

        is_sync = running_loop() is None if sync is None else sync
        kind = openai.OpenAI if is_sync else openai.AsyncOpenAI
        return kind(base_url=self._base_url, api_key=self.api_key, http_client=self._http_client(is_sync))

    def _http_client(self, is_sync: bool) -> Any:
        return None


def running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
