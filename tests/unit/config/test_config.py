"""Later layers win, origins are known, and a typing mistake is refused wherever it comes from."""

from pathlib import Path

import pytest

from p2prl import config
from p2prl.errors import ConfigError


def test_file_then_environment_then_flag(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text("[web]\nport = 1\n[swarm]\nport = 2\n[node]\nname = 'ann'\n")
    found, origins = config.load(file, {"P2PRL_WEB__PORT": "3", "P2PRL_SWARM__PORT": "4"}, ["web.port=5"])
    assert (found.web.port, found.swarm.port, found.node.name, found.log.level) == (5, 4, "ann", "info")
    assert origins["web.port"] == "--set"
    assert origins["swarm.port"] == "P2PRL_SWARM__PORT"
    assert origins["node.name"] == str(file)
    assert origins["log.level"] == "default"


@pytest.mark.parametrize(
    ("text", "environ", "flags", "says"),
    [
        ("[web]\nprot = 1", {}, [], "did you mean 'port'"),
        ("[wbe]\nport = 1", {}, [], "did you mean 'web'"),
        ("web = 1", {}, [], "must be a section"),
        ("[web", {}, [], "can't read"),
        ("", {"P2PRL_WBE__PORT": "1"}, [], "P2PRL_WBE__PORT"),
        ("", {"P2PRL_PORT": "1"}, [], "P2PRL_SECTION__KEY"),
        ("", {}, ["web.port"], "not SECTION.KEY=VALUE"),
        ("", {}, ["web.port=70000"], "web.port"),
        ("", {}, ["web.host=0.0.0.0"], "web.host"),
        ("", {}, ["swarm.address=/ip4/203.0.113.7"], "use auto, relay, or an address like"),
    ],
)
def test_a_mistake_is_named(tmp_path: Path, text: str, environ: dict, flags: list, says: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=says):
        config.load(file, environ, flags)


def test_without_a_file_every_value_is_the_default(tmp_path: Path) -> None:
    found, origins = config.load(tmp_path / "none.toml", {"P2PRL_HOME": "/x", "HOME": "/y"})
    assert found == config.NodeConfig()
    assert set(origins.values()) == {"default"}


@pytest.mark.parametrize(
    ("text", "num_bytes"),
    [("100GB", 10**11), ("1.5 TB", 1_500_000_000_000), ("512MiB", 2**29), ("0", 0), ("3k", 3000)],
)
def test_a_size_is_read_the_way_people_write_it(tmp_path: Path, text: str, num_bytes: int) -> None:
    found, _ = config.load(tmp_path / "none.toml", {}, [f'storage.cache="{text}"'])
    assert found.storage.cache == num_bytes


@pytest.mark.parametrize("text", ["much", "-1", "5MB/s", "1e400GB", "9999999999TB", "9" * 400 + "GB"])
def test_anything_else_is_refused_as_a_size(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="storage.cache"):
        config.load(tmp_path / "none.toml", {}, [f'storage.cache="{text}"'])


@pytest.mark.parametrize(("text", "rate"), [("5MB/s", 5e6), ("800 kB/s", 8e5), ("20MiB", 20 * 2**20), ("0", 0)])
def test_a_rate_is_read_the_way_people_write_it(tmp_path: Path, text: str, rate: float) -> None:
    assert config.load(tmp_path / "none.toml", {}, [f'swarm.up="{text}"'])[0].swarm.up == rate


def test_every_key_is_documented() -> None:
    assert "" not in config.descriptions().values()


def test_a_file_with_a_retired_key_opens(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('[rollout]\nadapters = "name"\nengine = "vllm"\n')
    loaded, origins = config.load(tmp_path / "config.toml", {})
    assert loaded.rollout.engine == "vllm" and "rollout.adapters" not in origins
