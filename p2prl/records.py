"""The records that travel between modules, processes and peers. No torch, no I/O.

A swarm is the nodes that train by one recipe (the run's shared config), and its founder is the key that signs the `Roster`.
Workers generate rollouts. Learners may train, and elect a leader, which may share each gradient with a committee. The head
is the newest version, and a state is a file with a version's full weights.

Wire records are frozen and encoded as arrays: a field is known by its position, so new fields are added at the end, with
a default, and none is renamed or moved. The limits here are the widest that any recipe may use.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

WIRE_SCHEMAS = (4,)  # that this release speaks; a new one is for changes that the last release can't skip
PIECE_BYTES = 4 * 2**20
MAX_UNIT_GROUPS = 256  # in one learner's part of a step
MAX_ROW_TABLE_BYTES = 4096
MAX_REWARD_FUNCTIONS = 16
MAX_RECEIPT_BYTES = 2**18
MAX_DETAILS_BYTES = 24 * 2**10
MAX_COMMITTEE = 48  # A lease that names its members must fit into a message of gossip.
STRIKES_PER_MEMBER = 3
MAX_STRIKES = STRIKES_PER_MEMBER * MAX_COMMITTEE
MAX_HELPERS = 512  # Their list must fit into one call.
MAX_SCREENED_OUT = 4096  # groups of one version
MAX_ANCESTORS = 1024
MAX_HELPER_LISTS = 16  # So many can hold side by side, if each was signed without knowledge of the others.
MAX_FOLLOWED = 64
MAX_MEMBERS = 512  # of each kind in a `MemberList`, which must fit into one call
MAX_GROUP_SIZE = 256
MAX_GROUP_BYTES = 8 * 2**20
PROMPT_BYTES = 512 * 2**10  # size budget of a group without its completions: a prompt of 100,000 tokens
COMPLETION_BYTES = 4096  # for a completion without its tokens
TOKEN_BYTES = 13  # a token id, its log-prob, and its share of the segments
MAX_IMAGES = 16  # in one prompt
MAX_STORED_PIXELS = 2048**2  # of one image, so that those of a prompt fit into one message to a child process
MAX_METRICS = 64  # of a score
MAX_MANIFEST_METRICS = 128
NO_TEMPLATE_OPTIONS = (  # arguments of transformers' apply_chat_template, and what p2prl gives a template
    "self", "conversation", "conversations", "messages", "chat_template", "add_generation_prompt", "tokenize", "padding",
    "continue_final_message", "truncation", "max_length", "return_tensors", "return_dict", "tokenizer_kwargs",
    "return_assistant_tokens_mask", "strftime_now",
)  # fmt: skip
EXACT_TEXT = "exact text"  # a tokenizer option, whose name no template variable can have: strings get no chat template
END_TOKENS = "end tokens"  # likewise: special tokens that end a completion, beside the model's own
IMAGES = "image settings"  # likewise: the recipe's `model.images`

Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]
PeerId = Annotated[str, Meta(min_length=46, max_length=64, pattern=r"^[1-9A-HJ-NP-Za-km-z]+$")]
Tag = Annotated[bytes, Meta(min_length=8, max_length=8)]  # a short hash of a peer id or a prefix of a group id
Address = Annotated[str, Meta(max_length=512)]
Count = Annotated[int, Meta(ge=0, le=2**53)]
Token = Annotated[int, Meta(ge=0, lt=2**31)]
Name = Annotated[str, Meta(max_length=128)]
FreshEss = tuple[float, float, float, Count]  # the fields of `objectives.ess.EssState`
Reward = Annotated[float, Meta(ge=-1e18, le=1e18)]
Text = Annotated[str, Meta(max_length=4096)]
StopString = Annotated[str, Meta(min_length=1, max_length=64)]
KeptBytes = Annotated[bytes, Meta(max_length=MAX_GROUP_SIZE)]
EncodedDetails = Annotated[bytes, Meta(max_length=MAX_DETAILS_BYTES)]  # See `evaluation.details`.
Tokens = Annotated[tuple[Token, ...], Meta(max_length=2**17)]


class Wire(msgspec.Struct, frozen=True, array_like=True):
    """Base class of every record that leaves the process."""


class Version(Wire, frozen=True, order=True):
    """Names a set of weights: election term, optimiser steps since the base model, blake3 of the bf16 state."""

    term: Count
    step: Count  # 0 for the base model, whose term is 0 too
    hash: Hash

    def __str__(self) -> str:
        return f"{self.term}.{self.step}.{self.hash.hex()[:8]}"


class Content(Wire, frozen=True):
    """A downloadable file from which a version's weights can be built. Any peer that has it serves it in pieces.

    `kind`: "anchor" for the whole state file, "delta" for the changes since the version `base`. `pieces`: the blake3 of each
    piece (`versions/chain/pieces.py`). `content_hash` names the file: it is the blake3 of `content_bytes` and `pieces`.
    """

    kind: Annotated[str, Meta(max_length=16)]
    base: Version | None
    content_hash: Hash
    content_bytes: Count
    pieces: Annotated[tuple[Hash, ...], Meta(max_length=2**16)]


class PartReceipt(Wire, frozen=True):
    """Says that `member` computed the partial gradient of the next `num_groups` groups of a manifest.

    `part_hash` names its file.
    """

    member: PeerId
    part_hash: Hash
    num_groups: Annotated[int, Meta(ge=1, le=1024)]
    speed: Count = 0  # tokens a second, as the leader measured it; 0: not known
    checked: bool = False  # the leader computed it again


class Manifest(Wire, frozen=True):
    """Describes a published version. Made and signed by the leader, read by every node.

    Any one of `contents` yields the version's weights. The first is the delta from `parent`, or a keyframe (the full
    weights) where a delta would not be smaller. `num_groups` is cumulative along the chain. `group_rewards[i]` is the mean
    reward of `group_ids[i]`, and `workers[i]` the tag of its worker (`short_peer_hash`). The first manifest of a term
    carries its `votes` (signed `Vote`s). The base model has no manifest: the `parent_id` of step 1 is 32 zero bytes.
    Without `parts`, `learner` computed the gradient alone. `on_policy_ess` is the effective sample size ratio that the
    batch would have if it were on-policy, and `fresh_ess` has the statistics behind that estimate, by engine precision.

    Screening prefers groups whose rewards differ. If it put a group into the batch, `group_rewards[i]` and
    `group_sizes[i]` are those of the group it displaced. So their mean stays an unbiased
    estimate of the policy's reward.
    """

    version: Version
    parent: Version
    parent_id: Hash
    learner: PeerId
    contents: Annotated[tuple[Content, ...], Meta(min_length=1, max_length=4)]
    group_ids: Annotated[tuple[Hash, ...], Meta(max_length=1024)]
    group_rewards: Annotated[tuple[float, ...], Meta(max_length=1024)]
    group_sizes: Annotated[tuple[Count, ...], Meta(max_length=1024)]  # completions in each group
    num_groups: Count
    on_policy_ess: float
    votes: Annotated[tuple[Annotated[bytes, Meta(max_length=1024)], ...], Meta(max_length=16)]
    metrics: Annotated[dict[Name, float], Meta(max_length=MAX_MANIFEST_METRICS)]
    published_at: float  # unix seconds, the learner's clock
    roster: Count = 0  # number of the roster that the learner knew; 0 in a swarm without a founder
    workers: Annotated[tuple[Tag, ...], Meta(max_length=1024)] = ()  # the worker of each group
    parts: Annotated[tuple[PartReceipt, ...], Meta(max_length=1024)] = ()  # partial gradients
    fresh_ess: Annotated[dict[Name, FreshEss], Meta(max_length=8)] = {}
    difficulty: Annotated[bytes, Meta(max_length=MAX_ROW_TABLE_BYTES)] = b""  # the table of `groups.row_order`
    # A committee member's id for each of its partial gradients that failed a check.
    strikes: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_STRIKES)] = ()
    screened_out: Annotated[tuple[Tag, ...], Meta(max_length=MAX_SCREENED_OUT)] = ()  # prefixes of group ids
    # The next two are unused. Stored manifests have them, so they keep their positions.
    pool_size: Count = 0
    kept: Annotated[tuple[KeptBytes, ...], Meta(max_length=1024)] = ()
    alone_ms: Count = 0  # in which the leader alone would generate these rollouts and train on them; 0: not known
    eval_details: EncodedDetails = b""  # They belong to the score in `metrics`, and come only when that has changed.


class Sampling(Wire, frozen=True):
    """How completions are sampled. top_p 1.0 and top_k 0 switch these filters off; `stop`: see `models.stop_strings`."""

    temperature: float
    top_p: float
    top_k: Count
    max_new_tokens: Count
    stop: Annotated[tuple[StopString, ...], Meta(max_length=8)] = ()


class Segment(Wire, frozen=True):
    """A run of tokens sampled under one version. `version` is an index into the group's `versions`.

    `drawn`: false for what the environment says between two turns. The model sees these tokens, but is not trained on them;
    their log-probs are 0.0.
    """

    version: Count
    num_tokens: Annotated[int, Meta(ge=1, le=2**17)]
    drawn: bool = True  # sampled by the policy


class Completion(Wire, frozen=True):
    """One completion of a prompt, as an engine sampled it.

    `logprobs`: little-endian float32, of the distribution sampled from (after temperature). `finish_reason`: "length", or
    "stop" when the last token is an end token or completes a stop string.
    """

    token_ids: Tokens
    logprobs: Annotated[bytes, Meta(max_length=2**19)]
    segments: Annotated[tuple[Segment, ...], Meta(max_length=4096)]
    finish_reason: Annotated[str, Meta(max_length=16)]


class Prompt(Wire, frozen=True):
    """One prompt. Made by the environment process, read when groups are made and admitted."""

    index: Count
    text: Annotated[str, Meta(max_length=2**18)]
    token_ids: Tokens
    images: Annotated[tuple[Hash, ...], Meta(max_length=MAX_IMAGES)] = ()  # in the prompt's order


class Pixels(msgspec.Struct, frozen=True):
    """A decoded image. Made by the environment process, and never sent to a peer.

    `hash` is the SHA-256 of the stored image, and `rgb` has three bytes for each pixel, row by row.
    """

    hash: Hash
    width: Count
    height: Count
    rgb: bytes

    def __post_init__(self) -> None:
        if not 0 < len(self.rgb) == 3 * self.width * self.height:
            raise ValueError("the pixels don't fit the image's size")


class Trajectory(Wire, frozen=True):
    """A completion with its reward. `detail` says why it got that reward."""

    completion: Completion
    reward: float
    detail: Annotated[str, Meta(max_length=256)] = ""


class Group(Wire, frozen=True):
    """One node's completions for one prompt, signed by their worker. Learners train on groups.

    Sampling starts under `versions[0]`, with the same parameters for all. `counter` rises by 1 with each group of the
    worker, and a hash of (worker, versions[0], counter) determines the prompt index. The id is `codec.SignedRecord.id`.
    """

    worker: PeerId
    counter: Count
    environment: Name
    environment_version: Name
    tokenizer_hash: Hash
    prompt_index: Count
    prompt_ids: Tokens
    versions: Annotated[tuple[Version, ...], Meta(min_length=1, max_length=64)]
    trajectories: Annotated[tuple[Trajectory, ...], Meta(min_length=1, max_length=256)]
    sampling: Sampling
    engine: Name
    made_at: float  # unix seconds, the worker's clock
    receipt: Annotated[bytes, Meta(max_length=MAX_RECEIPT_BYTES)] = b""  # with tools: the last `HostedRound`, signed

    @property
    def has_advantage(self) -> bool:
        return len({trajectory.reward for trajectory in self.trajectories}) > 1


class Rewards(Wire, frozen=True):
    """The rewards of a group in a swarm with reward code, whose workers send 0 for all. Signed by the leader that scored it.

    `values[c][f]` is what the recipe's function `f` gave completion `c`, and `totals[c]` that completion's reward.
    `errors[c]` says why it has no reward of its own, or is "".
    """

    group_id: Hash
    totals: Annotated[tuple[Reward, ...], Meta(max_length=256)]
    values: Annotated[
        tuple[Annotated[tuple[Reward | None, ...], Meta(max_length=MAX_REWARD_FUNCTIONS)], ...], Meta(max_length=256)
    ]
    errors: Annotated[tuple[Annotated[str, Meta(max_length=256)], ...], Meta(max_length=256)]
    step: Count | None = None  # The leader scored the group at this step. Older stored records don't say.


class HostedRound(Wire, frozen=True):
    """A host's answer to one round of a group's episodes with tools. Signed by the host; see `groups/episodes`.

    `digest` names the group and all its tokens so far. The first round has the `prompt` and the group's `size`. Later ones
    have a reply for each episode that was active, where () ends it. The last also has the remaining fields.
    """

    digest: Hash
    prompt: Prompt | None = None
    size: Count = 0
    replies: Annotated[tuple[Tokens, ...], Meta(max_length=256)] = ()
    rewards: Rewards | None = None  # with `digest` in place of the group's id, which depends on this record
    num_calls: Count = 0
    num_failed_calls: Count = 0
    prompt_text: Text = ""  # for people to read
    endings: Annotated[tuple[Name, ...], Meta(max_length=256)] = ()  # see `founder_code.endings`


class GroupHeader(Wire, frozen=True):
    """Announces a group with what a peer needs to decide whether to download it."""

    id: Hash
    content_bytes: Count  # of the signed group
    version: Version  # of the first token
    num_answers: Count  # completions
    reward_mean: float


class Announcement(Wire, frozen=True):
    """Announces one worker's new groups to the leader and the standby, which pull the bodies that are not attached."""

    worker: PeerId
    headers: Annotated[tuple[GroupHeader, ...], Meta(min_length=1, max_length=8)]


class Lease(Wire, frozen=True):
    """Says that the leader is alive, and names its head. Signed by the leader and gossiped.

    `sequence` rises with every lease. `manifest_id` is 32 zero bytes while the head is the base model. `standby` keeps a
    warm learner, to lead next. With `resigns`, the leader can't go on: the standby may ask for votes at once. `quota` is
    how many thousandths of a group one worker may have in flight, and `new_quota` the same for a new key; 0: no limit.
    `num_nodes` is the size of the swarm as the leader counts it; 0: unknown.
    """

    term: Count
    leader: PeerId
    sequence: Count
    head: Version
    manifest_id: Hash
    manifest_bytes: Count
    num_groups: Count
    standby: Annotated[str, Meta(max_length=64)] = ""
    resigns: bool = False
    quota: Count = 0  # a proven worker's in-flight quota
    new_quota: Count = 0  # that of a new worker
    num_nodes: Count = 0
    members: Annotated[tuple[Tag, ...], Meta(max_length=MAX_COMMITTEE)] = ()  # of the committee, without helpers
    signed_at: Count = 0  # unix seconds by the leader's clock, which exposes replays; 0: not set
    rations: Annotated[tuple[Count, ...], Meta(max_length=16)] = ()  # see `allocation.quota`


ListMark = Annotated[bytes, Meta(min_length=12, max_length=12)]


def list_mark(number: int, signed_id: bytes) -> bytes:
    """Return the short name of a signed roster or list of helpers. Such names sort by the lists' numbers."""
    return number.to_bytes(8) + signed_id[:4]


class RosterLearner(Wire, frozen=True):
    """A peer that may vote, lead and publish versions until `expires_at`, in unix seconds."""

    peer_id: PeerId
    expires_at: Count


class Roster(Wire, frozen=True):
    """Names the learners of a swarm. Signed by the founder that the recipe names; the highest number counts.

    Training resumes from the version whose manifest is `go_on_from` (32 zero bytes: version 0). A later version is valid if
    its learner is in this roster, expired or not, and made it under roster number `since` or a newer one.
    """

    number: Annotated[int, Meta(ge=1, le=2**53)]
    learners: Annotated[tuple[RosterLearner, ...], Meta(max_length=64)]
    go_on_from: Hash = bytes(32)
    since: Count = 0
    all_learn: bool = False  # among friends, whose owner signs a roster only to choose a version
    # These are the latest rosters that the founder knew of. A second machine may lack some.
    follows: Annotated[tuple[ListMark, ...], Meta(max_length=MAX_FOLLOWED)] = ()

    def covers(self, learner: str, number: int) -> bool:
        """Whether a version after `go_on_from` is valid, given its learner and the number of that learner's roster."""
        if self.all_learn:  # a higher number could have been claimed in advance
            return number == self.since
        return number >= self.since and any(each.peer_id == learner for each in self.learners)


class HelperList(Wire, frozen=True):
    """Names the volunteers that may compute gradients. Signed by the founder for the run's first recipe."""

    number: Annotated[int, Meta(ge=1, le=2**53)]
    helpers: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_HELPERS)]
    # These were revoked last. Their offers are not accepted again in bulk.
    revoked: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_HELPERS)] = ()
    # These are the latest lists that the founder knew of. A second machine may lack some.
    follows: Annotated[tuple[ListMark, ...], Meta(max_length=MAX_FOLLOWED)] = ()


class MemberList(Wire, frozen=True):
    """The secret of a swarm that admits by invite only, and the keys that may be told it. Signed by the run's owner.

    `meeting_secret` never changes, so that members who were away still find the others through IPFS.
    """

    number: Count
    secret: bytes
    meeting_secret: bytes
    confirmed: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_MEMBERS)]
    removed: Annotated[tuple[PeerId, ...], Meta(max_length=MAX_MEMBERS)]
    file_secret: bytes = b""  # holders of the recipe's file prove this to get the list; only the first list has one
    # These are the numbers of the latest lists that the owner knew of. A home from a backup lacks some.
    follows: Annotated[tuple[Count, ...], Meta(max_length=MAX_FOLLOWED)] = ()


class Successor(Wire, frozen=True):
    """Continues a swarm under another recipe. Signed by the parent swarm's founder, or by any member if it has none.

    `parent` and `recipe` are the two recipes' texts, and `roster` is the successor's first roster, signed. `curves` has the
    training curves up to the successor's first version, each with one value for each of `steps`: members that were not
    there have no manifests of that time.
    """

    parent: Annotated[str, Meta(max_length=2**15)]
    recipe: Annotated[str, Meta(max_length=2**15)]
    roster: Annotated[bytes, Meta(max_length=8192)] = b""
    steps: Annotated[tuple[Count, ...], Meta(max_length=512)] = ()
    curves: Annotated[dict[Name, Annotated[tuple[float | None, ...], Meta(max_length=512)]], Meta(max_length=64)] = {}
    takes_over: bool = False  # the signer replaces the owner, for each member who follows by hand
    # The manifest ids of the first version and of those before it, by which a member sees that its own branch is left out.
    ancestors: Annotated[tuple[Tag, ...], Meta(max_length=MAX_ANCESTORS)] = ()


class VoteRequest(Wire, frozen=True):
    """Asks each member of `electorate` for a vote. Signed by the candidate."""

    term: Count
    candidate: PeerId
    electorate: Annotated[tuple[PeerId, ...], Meta(min_length=1, max_length=7)]
    head: Version
    num_groups: Count


class Vote(Wire, frozen=True):
    """Grants one term to one candidate. Signed by the voter, and carried in the term's first manifest."""

    term: Count
    voter: PeerId
    candidate: PeerId
    electorate: Annotated[tuple[PeerId, ...], Meta(min_length=1, max_length=7)]


class VoteReply(Wire, frozen=True):
    """`vote` is the signed `Vote`, or empty with a `reason`. `lease` is the signed lease that the voter follows."""

    vote: Annotated[bytes, Meta(max_length=1024)]
    reason: Name
    lease: Annotated[bytes, Meta(max_length=1024)] = b""


class Verdict(Wire, frozen=True):
    """Tells a group's worker what admission decided. Sent in batches."""

    group_id: Hash
    admitted: bool
    reason: Annotated[str, Meta(max_length=64)]  # a code, "" when admitted
    message: Annotated[str, Meta(max_length=256)] = ""


class PeerInfo(Wire, frozen=True):
    """A node's entry in the directory. Signed by the node."""

    peer_id: PeerId
    boot_id: Annotated[bytes, Meta(min_length=8, max_length=8)]
    sequence: Count
    name: Name
    role: Annotated[str, Meta(max_length=16)]
    addresses: Annotated[tuple[Address, ...], Meta(max_length=16)]
    held: Version  # the node's head: the newest version whose weights it has
    can_learn: bool
    accelerator_bytes: Count  # memory of the best accelerator, 0 without one
    software: Name
    wire_schemas: Annotated[tuple[Count, ...], Meta(max_length=8)]
    learn_speed: Count = 0  # tokens a second; planned, until it is measured; 0: not known
    uplink: Count = 0  # bytes a second to the internet, measured or the user's cap; 0: not known
    can_help: bool = False  # as a member of a committee, which needs less memory than a leader
    leaves: bool = False  # this is its goodbye: the run with this boot id ends
    num_setbacks: Count = 0  # how often it has lately failed at a learner's duties; see `core.fitness`
    planned_speed: Count = 0  # tokens a second; it compares only with other plans, which assume full-length completions
    offers_gradients: bool = False  # Its owner has agreed to be a helper, if the founder accepts it.
    is_unneeded: bool = False  # It rests until the leader calls it, and not by its owner's limits.


class Hello(Wire, frozen=True):
    """The handshake `p2prl/hello`, as request and reply. It reveals a wrong network, a wrong clock or an old release."""

    peer_id: PeerId
    boot_id: Annotated[bytes, Meta(min_length=8, max_length=8)]
    swarm: Hash
    recipe: Name
    wire_schemas: Annotated[tuple[Count, ...], Meta(max_length=8)]
    software: Name
    clock: float  # unix seconds
    roster: Annotated[bytes, Meta(max_length=40)] = b""  # names the newest roster known, see `roster.mark_of`


# -- one optimiser step, between the daemon and its trainer process ---------------------------------------------------

UNIT_RANGE = (0.0, 1.0)


class DeltaBase(msgspec.Struct, frozen=True):
    """A version to make a delta from or to re-score rollouts under, and its state file (the full weights)."""

    version: Version
    path: str


class PartFile(msgspec.Struct, frozen=True):
    """The file with the partial gradient of the step's next `num_groups` groups."""

    path: str
    num_groups: Count


class StepInput(msgspec.Struct, frozen=True):
    """The data of one optimiser step. `ages[g][v]` is the staleness of `groups[g].versions[v]`, in versions before `parent`.

    Without `parts` the trainer computes the gradient of all groups itself; a member's work unit has its file there.
    """

    groups: tuple[Group, ...]
    group_ids: tuple[Hash, ...]
    ages: tuple[tuple[Count, ...], ...]
    parent: Version
    term: Count
    on_policy_ess: float = msgspec.field(name="rho_on")  # 0.0: to be measured. Archives have the former name.
    fresh: tuple[Group, ...] = ()  # more on-policy groups, only to measure `on_policy_ess`
    parts: tuple[PartFile, ...] = ()  # partial gradients
    fresh_ess: dict[str, FreshEss] = {}  # the parent's statistics for that, by engine precision
    reward_range: tuple[float, float] = UNIT_RANGE  # the objective sees these rewards as 0 and 1
    automatic_rate: float = 0.0  # the parent's; 0.0: it has none
    rate_share: float = 1.0  # Recoveries from collapses have left this share of the learning rate.
    # This is of the whole step before screening, from 0 to 1. None means of `groups`. 0 prevents exploring.
    mean_reward: float | None = None
    images: dict[int, tuple[Hash, ...]] = {}  # by prompt index; see `learner/images.py`


class StepReport(msgspec.Struct, frozen=True):
    """The result of a step: the new version's state file, its downloadable files (`contents`), and metrics.

    `log_ratios[g]` holds a log importance ratio for each completion of group `g`: the parent policy over the policy that
    sampled the completion.
    """

    version: Version
    path: str
    contents: tuple[Content, ...]
    on_policy_ess: float
    metrics: dict[str, float]
    num_answers: Count  # completions
    num_tokens: Count
    wall_s: float
    log_ratios: tuple[tuple[float, ...], ...]
    fresh_ess: dict[str, FreshEss] = {}
