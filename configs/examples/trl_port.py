"""A TRL GRPO script, ported to p2prl. The comments say what each part was.

python trl_port.py [MODEL] [STEPS]
"""

import sys

import p2prl

model = sys.argv[1] if len(sys.argv) > 1 else "HuggingFaceTB/SmolLM2-135M-Instruct"
steps = int(sys.argv[2]) if len(sys.argv) > 2 else 100
rows = [{"prompt": f"{a}+{b}=", "answer": str(a + b)} for a in range(10, 30) for b in range(10, 30)]  # or a Dataset


def correct(completions, answer, **kwargs):  # reward functions stay as they are
    return [float(right in text) for text, right in zip(completions, answer, strict=True)]


def brief(completions, **kwargs):
    return [-len(text) / 100 for text in completions]


recipe = p2prl.make_recipe(  # GRPOTrainer(model=..., train_dataset=..., reward_funcs=..., args=GRPOConfig(...))
    "sums",
    model=model,
    train=rows,
    rewards=[correct, brief],
    settings={"sampling.group_size": 8, "sampling.max_new_tokens": 12, "learner.groups_per_step": 4},
)
with p2prl.start(recipe, trust_code=True) as node:  # trainer.train()
    print("Others join with:", node.invite())
    node.wait_for_version(steps)
print(node.evaluate(greedy=True))  # trainer.evaluate()
node.export("sums-model")  # trainer.save_model("sums-model")
