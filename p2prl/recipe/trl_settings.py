"""The counterparts of the usual settings of TRL's `GRPOConfig` and peft's `LoraConfig`.

The table in docs/from-trl.md is written from this list, and so is the advice for a recipe that uses one of these names.
`operations/defaults/trl_config.py` applies it to a whole config.
"""

from typing import NamedTuple


class Counterpart(NamedTuple):
    """`setting` is an example in the form of --set. Where it is empty, `note` says why there is none."""

    names: str
    setting: str
    note: str = ""


COUNTERPARTS = (
    Counterpart(
        "model_name_or_path dataset_name reward_funcs",
        "",
        "Give the model, the data and the rewards as arguments. `reward_funcs` chooses among a whole file's functions.",
    ),
    Counterpart(
        "learning_rate",
        "learner.learning_rate=5e-6",
        "Stale data scales it down.",
    ),
    Counterpart("max_steps", "learner.last_version=500", "Each step makes one version."),
    Counterpart(
        "num_train_epochs",
        "",
        "Pass `--epochs 3` to `recipe new`, or `epochs=3` to `make_recipe`. Both compute `learner.last_version`.",
    ),
    Counterpart(
        "warmup_steps warmup_ratio", "learner.warmup_steps=50", "It counts steps: multiply a ratio by `max_steps`."
    ),
    Counterpart(
        "lr_scheduler_type",
        "learner.versions=500",
        "The rate decays linearly to 0 at this version, and is constant without it. There is no cosine decay.",
    ),
    Counterpart(
        "per_device_train_batch_size gradient_accumulation_steps",
        "learner.groups_per_step=16",
        "It counts prompts: divide the completions of one optimiser step by `num_generations`.",
    ),
    Counterpart(
        "num_iterations steps_per_generation generation_batch_size",
        "",
        "Workers generate all the time, and a group is trained on at most once. `learner.max_age` limits its staleness.",
    ),
    Counterpart(
        "optim", "learner.optimiser=adamw", "There are no 8-bit or paged variants; use LoRA if memory is short."
    ),
    Counterpart("adam_beta1 adam_beta2", "learner.betas=[0.9,0.999]"),
    Counterpart("weight_decay", "learner.weight_decay=0.1"),
    Counterpart("max_grad_norm", "learner.max_grad_norm=0.1"),
    Counterpart("bf16 fp16", "learner.compute=bfloat16", "Versions are stored in bf16, so there is no fp16."),
    Counterpart("gradient_checkpointing", "learner.gradient_checkpointing=true"),
    Counterpart("num_generations", "sampling.group_size=4"),
    Counterpart("max_completion_length", "sampling.max_new_tokens=48"),
    Counterpart(
        "max_tool_calling_iterations",
        "environment.max_turns=5",
        "It counts the model's turns, so add one. With tools, `sampling.max_new_tokens` limits each turn.",
    ),
    Counterpart(
        "max_prompt_length", "", "A prompt is never cut. One that is too long for the model is skipped and named."
    ),
    Counterpart("temperature", "sampling.temperature=0.7"),
    Counterpart(
        "top_p top_k min_p repetition_penalty generation_kwargs",
        "",
        "The trainer's log-probs don't include such filters, so importance ratios would be wrong. Use "
        "`sampling.temperature`, and `sampling.stop` for stop strings.",
    ),
    Counterpart("system_prompt", 'environment.system="Be brief."'),
    Counterpart("chat_template_kwargs", "model.template_options.enable_thinking=false"),
    Counterpart(
        "loss_type importance_sampling_level",
        "objective.name=dapo",
        "Others are `grpo`, `dr_grpo`, `cispo` and `vespo`. Add `objective.options.level=sequence` for that level. "
        "The default is made for the stale rollouts of a swarm.",
    ),
    Counterpart(
        "epsilon",
        "objective.clip=0.1",
        "Also set `objective.name`. Alone, this replaces the default with `gepo_vcpo`.",
    ),
    Counterpart(
        "epsilon_high",
        "objective.options.clip_high=0.28",
        "For `cispo`, subtract 1. `vespo` and the default objective have no clip.",
    ),
    Counterpart(
        "scale_rewards",
        "objective.options.scale=raw",
        "TRL's losses take `group`, or `raw` for none. There is no scaling by batch, since several learners share one.",
    ),
    Counterpart(
        "entropy_coef use_adaptive_entropy entropy_target",
        "objective.entropy_floor=0.5",
        "Set `objective.entropy_floor`, below which tokens get a bonus of `objective.entropy_weight`.",
    ),
    Counterpart(
        "load_in_4bit load_in_8bit bnb_4bit_quant_type use_bnb_nested_quant",
        "",
        "For a base model in 4 bits, append `#nf4` to the model's name.",
    ),
    Counterpart(
        "resume_from_checkpoint",
        "",
        "Give a checkpoint's folder as `--model`. A node resumes its own run by itself.",
    ),
    Counterpart(
        "beta",
        "objective.kl_base=0.04",
        "The reference model is version 0, or the warm start. The default objective's option `beta` is unrelated.",
    ),
    Counterpart("sync_ref_model", "", "The reference model never changes, since every learner must keep it."),
    Counterpart("mask_truncated_completions", "objective.mask_truncated=true"),
    Counterpart(
        "reward_weights",
        "reward.weights=[1,0.5]",
        "In a config, they belong to the names in `reward_funcs`, or go by position if those are unclear.",
    ),
    Counterpart("eval_steps eval_strategy", "eval.every=50", "`eval.prompts=0` turns evaluation off."),
    Counterpart(
        "metric_for_best_model load_best_model_at_end",
        "",
        "Name a reward function in `eval.best_by`, and take the best version with `export --best`.",
    ),
    Counterpart(
        "seed data_seed", "", "A step depends on which rollouts arrive in time, so no seed could repeat a run."
    ),
    Counterpart(
        "use_vllm vllm_mode vllm_gpu_memory_utilization",
        "",
        "Each node chooses the engine that suits its machine, or takes `p2prl run --engine`.",
    ),
    Counterpart(
        "output_dir save_steps save_strategy push_to_hub",
        "",
        "A node keeps the recent versions and the best one, and `p2prl export` writes or uploads them.",
    ),
    Counterpart(
        "logging_steps log_completions report_to",
        "",
        "Every step is logged. `p2prl answers` shows completions, and `p2prl track` sends the curves to a tracker.",
    ),
    Counterpart(
        "peft_config use_peft task_type",
        "learner.training=lora",
        "It is the default, unless the rate is below 1e-5, or a TRL config has a rate and no LoRA config.",
    ),
    Counterpart("r", "learner.lora.rank=8"),
    Counterpart(
        "lora_alpha use_rslora", "learner.lora.alpha=16", "For rsLoRA, multiply it by the square root of the rank."
    ),
    Counterpart(
        "target_modules",
        'learner.lora.targets=["q_proj","v_proj"]',
        'It takes names or `"all-linear"`, but no patterns.',
    ),
    Counterpart(
        "lora_dropout",
        "",
        "With dropout, the trainer's log-probs would differ from the workers', which importance ratios and audits rely on.",
    ),
    Counterpart(
        "bias modules_to_save use_dora",
        "",
        "A LoRA version holds only the two factors of each layer. To train more, use `learner.training=full`.",
    ),
)


def _advice(name: str, counterpart: Counterpart) -> str:
    lead = (
        f"TRL's {name} is set like {counterpart.setting}."
        if counterpart.setting
        else f"TRL's {name} has no counterpart."
    )
    return f"{lead} {counterpart.note}".rstrip(". ")


ADVICE = {name: _advice(name, each) for each in COUNTERPARTS for name in each.names.split()}
ADVICE |= {
    "epochs": ADVICE["num_train_epochs"],
    "batch_size": ADVICE["per_device_train_batch_size"],
    "dropout": ADVICE["lora_dropout"],
}
