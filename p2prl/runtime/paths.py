"""Paths of a node's files: in the XDG folders, or in one folder with `--home` or P2PRL_HOME.

`create` makes the folders, readable by their owner alone (0700). Each swarm has its own folder of weights (`Home.of`).
"""

import contextlib
import os
import re
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import platformdirs

from p2prl.errors import StoreError
from p2prl.runtime.folders import link_new_folder
from p2prl.runtime.program import command_start

# Whoever needs a home's lock waits this long, since a check for a starting node takes it for a moment.
LOCK_WAIT_S = 0.3


def mtime_ns(path: Path) -> int:
    """Return when a file was last changed, or 0 if it can't be read."""
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


def replace_file(path: Path, data: bytes) -> None:
    """Write a small file so that a crash leaves its old contents or the new ones. Raises StoreError."""
    staged = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with staged.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        staged.replace(path)
    except OSError as error:
        with contextlib.suppress(OSError):
            staged.unlink()
        raise StoreError(f"can't write {path}: {error.strerror}; free some disk space") from error


def link(source: Path, target: Path) -> None:
    """Hard-link a file, or else copy it; `target` is whole or absent. Raises FileNotFoundError or StoreError."""
    staged = target.with_name(f".{target.name}.linked")
    try:
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        staged.unlink(missing_ok=True)
        try:
            os.link(source, staged)
        except OSError:  # another disk, or one without links
            shutil.copyfile(source, staged)
        staged.replace(target)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise StoreError(f"can't copy {source} to {target.parent}: {error.strerror}; free some space") from error
    finally:
        staged.unlink(missing_ok=True)


def is_swarm_name(stem: str) -> bool:
    """Whether a file is named after a swarm's id."""
    return bool(re.fullmatch("[0-9a-f]{16}", stem))


@dataclass(frozen=True)
class Home:
    """A node's folders. `config` and `state` need a backup; `cache` holds only what can be made or fetched again."""

    config: Path
    state: Path
    cache: Path
    swarm: str = ""  # id prefix that selects the per-swarm subfolders; "" selects their parent
    branch: Path | None = None  # the folder of a dropped branch, which then stands for `weights`

    @classmethod
    def locate(cls, home: str | os.PathLike | None = None) -> Home:
        """Return the home at `home`, else at P2PRL_HOME, else in the XDG folders."""
        root = home or os.environ.get("P2PRL_HOME")
        if root:
            path = Path(root).expanduser().absolute()
            return cls(path / "config", path / "state", path / "cache")
        dirs = platformdirs.PlatformDirs("p2prl", appauthor=False)
        return cls(dirs.user_config_path, dirs.user_state_path, dirs.user_cache_path)

    def of(self, swarm: bytes) -> Home:
        """Return the same home for one swarm; b"" for all swarms."""
        return replace(self, swarm=swarm.hex()[:16])

    @property
    def command(self) -> str:
        """The start of a command for this home, as the user types it."""
        return command_start(self.options)

    @property
    def options(self) -> tuple[str, ...]:
        """The command-line options that select this home; none for the default one."""
        is_usual = self.state == platformdirs.PlatformDirs("p2prl", appauthor=False).user_state_path
        return () if is_usual else ("--home", str(self.state.parent))

    def create(self) -> None:
        """Make the folders, and give an emptied cache the base models back that no hub has."""
        for folder in (self.config, self.state, self.cache):  # no other user may change the folder above either
            folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        below = (self.logs, self.checkpoints, self.states, self.blobs, self.parts, self.models, self.scratch)
        for folder in (self.config, self.state, self.cache, *below):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for model in self.own_models.glob("[!.]*"):
            link_new_folder(model, self.models / model.name)

    @property
    def config_file(self) -> Path:
        return self.config / "config.toml"

    @property
    def recipes(self) -> Path:
        return self.config / "recipes"

    @property
    def datasets(self) -> Path:
        """Data files that recipes name. The user puts them there."""
        return self.config / "datasets"

    @property
    def data(self) -> Path:
        """Data files of the swarm's recipe that came from peers."""
        return self.weights / "data" / self.swarm

    def data_folders(self, swarm: bytes) -> tuple[Path, Path]:
        """Return where a swarm's data files may be."""
        return self.of(swarm).data, self.datasets

    @property
    def last_recipe(self) -> Path:
        """The recipe that `p2prl run` used last."""
        return self.state / "last-recipe.toml"

    @property
    def recipe_file(self) -> Path:
        """The swarm's recipe, kept since it first ran here: its weights can't be read without it."""
        return self.state / "recipes" / f"{self.swarm}.toml"

    def recipe_files(self) -> list[Path]:
        """Return the `recipe_file` of every swarm. On macOS, the user's own recipes are in the same folder."""
        return sorted(path for path in self.recipe_file.parent.glob("*.toml") if is_swarm_name(path.stem))

    @property
    def lineage(self) -> Path:
        """This swarm's successors (signed, changed recipes that continue its run), and which of them the node runs."""
        return self.state / "lineages" / self.swarm

    @property
    def identity(self) -> Path:
        return self.state / "identity.key"

    @property
    def swarm_identity(self) -> Path:
        """The node's key in the swarm, where it has one of its own there."""
        return self.state / "identities" / f"{self.swarm}.key"

    @property
    def founder(self) -> Path:
        """The administrator's key, if a public swarm was created here."""
        return self.state / "founder.key"

    @property
    def roster(self) -> Path:
        """The newest list of the swarm's authorised learners, signed with the `founder` key."""
        return self.state / "rosters" / self.swarm

    @property
    def limits_file(self) -> Path:
        """The limits that `p2prl limits` and the page set."""
        return self.state / "limits.json"

    @property
    def told_use(self) -> Path:
        """The traffic, memory and disk space that the owner was told to expect when they joined this run."""
        return self.state / "told-use" / self.swarm

    @property
    def traffic_file(self) -> Path:
        """Bytes that were sent and received on each day."""
        return self.state / "traffic.json"

    @property
    def helpers(self) -> Path:
        """The founder's signed list of the volunteers that may compute gradients."""
        return self.state / "helpers" / self.swarm

    @property
    def cards(self) -> Path:
        """Swarm cards (signed listings of public swarms) that the user added."""
        return self.state / "cards"

    @property
    def passed_cards(self) -> Path:
        """Swarm cards received from peers or created here. The node shares them with its peers."""
        return self.state / "passed-cards"

    @property
    def found_cards(self) -> Path:
        """Swarm cards that a search of the IPFS network found. They are kept apart, so that they displace no others."""
        return self.state / "found-cards"

    @property
    def ipfs_consent(self) -> Path:
        """The owner's answer to whether the IPFS network may be used."""
        return self.state / "ipfs-consent"

    @property
    def ipfs_servers(self) -> Path:
        """Addresses of IPFS servers, one a line, through which the node can enter that network."""
        return self.state / "ipfs-servers"

    @property
    def meeting_secret(self) -> Path:
        """The secret by which the members of a swarm among friends meet on the IPFS network."""
        return self.state / "meeting-secrets" / self.swarm

    @property
    def members(self) -> Path:
        """The owner, the secret and the list of members of a run that admits by invite only."""
        return self.state / "members" / self.swarm

    @property
    def requests(self) -> Path:
        """The swarm that each request for a new recipe gave, by the request's hash."""
        return self.state / "requests"

    @property
    def joined(self) -> Path:
        """An empty file, which says that the user joined this swarm and did not begin it."""
        return self.state / "joined" / self.swarm

    @property
    def relay_key(self) -> Path:
        """The identity of `p2prl relay`."""
        return self.state / "relay.key"

    @property
    def token(self) -> Path:
        return self.state / "api.token"

    @property
    def lock(self) -> Path:
        return self.state / "lock"

    @property
    def node_file(self) -> Path:
        """Written by the running daemon: {pid, url, started_at, version}."""
        return self.state / "node.json"

    @property
    def database(self) -> Path:
        return self.state / "node.db"

    @property
    def own_manifests(self) -> Path:
        """Signed records of old versions that were trained on this node's rollouts, as evidence of its contribution."""
        return self.state / f"credit-{self.swarm}.manifests"

    @property
    def checkpoints(self) -> Path:
        return self.state / "checkpoints" / self.swarm

    @property
    def evaluated(self) -> Path:
        """Completions of evaluated versions to the first held-out prompts, for people to compare."""
        return self.state / "evaluated" / self.swarm

    @property
    def archive(self) -> Path:
        """Groups that this node's learner trained on, where the user keeps them all."""
        return self.state / "archive" / self.swarm

    @property
    def logs(self) -> Path:
        return self.state / "logs"

    @property
    def log_file(self) -> Path:
        """The daemon's log, one JSON object a line."""
        return self.logs / "p2prl.jsonl"

    @property
    def run_log(self) -> Path:
        """Console output of a node started through the Python API."""
        return self.logs / "run.log"

    @property
    def children_log(self) -> Path:
        """Output of the daemon's child processes."""
        return self.logs / "children.log"

    @property
    def weights(self) -> Path:
        """Contains all versions. Those of a release before 0.7 are in the cache, until `relocation.py` has moved them."""
        return self.branch or (self.cache if any((self.cache / "states").glob("*")) else self.state / "weights")

    @property
    def own_models(self) -> Path:
        """Hard links to those of `models` that came from a folder, since a run's versions are useless without them."""
        return self.state / "models"

    @property
    def states(self) -> Path:
        """Full weights of versions, named by the hash of their tensors."""
        return self.weights / "states" / self.swarm

    def reference(self, state: bytes) -> Path:
        """The weights file of the warm start with this hash, where a KL penalty refers to it."""
        return self.states / "reference" / state.hex()

    @property
    def start(self) -> Path:
        """The weights file of the version that a successor starts from, alone in its folder."""
        return self.weights / "starts" / self.swarm / "model.safetensors"

    @property
    def blobs(self) -> Path:
        """Weight deltas, and full weights in transfer, named by content hash."""
        return self.weights / "blobs" / self.swarm

    @property
    def dropped(self) -> Path:
        """The last versions of branches that gave way to others, kept for some days."""
        return self.weights / "dropped" / self.swarm

    @property
    def parts(self) -> Path:
        """Partial gradients of the current step, computed here or by other learners."""
        return self.cache / "parts" / self.swarm

    @property
    def models(self) -> Path:
        return self.cache / "models"

    @property
    def compiled(self) -> Path:
        """The caches of torch.compile."""
        return self.cache / "compiled"

    @property
    def compile_environ(self) -> dict[str, str]:
        """Variables that put a child's compile caches into this home, unless the user has chosen other folders."""
        folders = {"TORCHINDUCTOR_CACHE_DIR": "inductor", "TRITON_CACHE_DIR": "triton"}
        return {name: os.environ.get(name, str(self.compiled / folder)) for name, folder in folders.items()}

    @property
    def scratch(self) -> Path:
        """The only folder that environments may write to. Data that their packages download stay there."""
        return self.cache / "environments"

    @property
    def trusted_code(self) -> Path:
        """The owner's decision on each reward file, by its hash."""
        return self.state / "trusted-code"

    @property
    def reward_scratch(self) -> Path:
        """Contains one writable folder for each reward file, which can write nowhere else."""
        return self.cache / "rewards"

    @property
    def reward_models(self) -> Path:
        """A Hub cache with the models that reward files load."""
        return self.cache / "reward-models"
