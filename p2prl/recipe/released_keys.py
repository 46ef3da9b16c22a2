"""The recipe keys that each earlier release added. These lists are frozen, and a new key needs no entry.

`values.canonical` reads them to keep the swarm ids of older schemas, and `needs.oldest_release` to find the release that a
recipe needs.
"""


def _keys(section: str, names: str) -> frozenset[str]:
    return frozenset(f"{section}.{name}" for name in names.split())


KEYS_OF_0_1 = (  # these are all keys of schema 4
    frozenset({"schema", "name", "wire", "weights.codec"})
    | _keys("model", "source hash")
    | _keys("environment", "name version params mix same_python max_turns max_given_tokens")
    | _keys("sampling", "group_size max_new_tokens temperature top_p top_k stop")
    | _keys("objective", "name clip baseline step_size step_power prox options")
    | _keys("learner", "groups_per_step longest_wait_s max_age max_in_flight learning_rate betas weight_decay")
    | _keys("learner", "max_grad_norm compute training micro_batch_tokens gradient_checkpointing committee")
    | _keys("learner", "learners checkpoint_every lora.rank lora.alpha lora.targets")
    | _keys("eval", "prompts every")
)
KEYS_OF_0_2 = (
    frozenset({"needs", "model.files"})
    | _keys("sampling", "precisions draws by_difficulty hard_group_size")
    | _keys("objective", "step_unsolved solved reward_noise kl_base entropy_floor entropy_weight")
    | _keys("learner", "fill_step optimiser versions relative_grad_norm members part_share part_bits founder")
    | _keys("eval", "nodes average sets")
)
REWARD_KEYS_OF_0_3 = _keys("reward", "file hash functions weights format packages models")
PARENT_KEYS_OF_0_3 = _keys("parent", "swarm root generation step hash files origin")
KEYS_OF_0_3 = (
    frozenset({"model.template_options", "environment.system", "environment.examples", "learner.screening"})
    | REWARD_KEYS_OF_0_3
    | PARENT_KEYS_OF_0_3
)
KEYS_OF_0_4 = (
    _keys("learner", "last_version warmup_steps")
    | _keys("model", "chat_template text_prompts")
    | _keys("objective", "mask_truncated")
    | _keys("reward", "bundled files")
    | _keys("tools", "environment functions")
)
KEYS_OF_0_5 = (
    _keys("learner", "steady surplus")
    | _keys("model", "end_tokens")
    | _keys("tools", "observation revision step_rewards")
)
KEYS_OF_0_6 = (
    frozenset({"invite_only", "revision"})
    | _keys("eval", "best_by")
    | _keys("learner", "batch_growth max_step_kl")
    | _keys("parent", "learning_rate")
)
KEYS_OF_0_7 = frozenset({"attempt"}) | _keys("learner", "counts_rows") | _keys("parent", "saved_steps")
KEYS_OF_0_8 = _keys("eval", "completions") | _keys("parent", "recoveries") | _keys("tools", "agent failure_reward")
RELEASED_KEYS = (
    KEYS_OF_0_1 | KEYS_OF_0_2 | KEYS_OF_0_3 | KEYS_OF_0_4 | KEYS_OF_0_5 | KEYS_OF_0_6 | KEYS_OF_0_7 | KEYS_OF_0_8
)
