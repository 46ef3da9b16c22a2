"""Teach a small model to solve the problems of animals.py line by line. It needs the package trl.

Run it as `python animals_warm_start.py MODEL OUT`. The demonstrations use none of the task's words.
"""

import random
import sys

import torch
from animals import problem
from datasets import Dataset
from trl import SFTConfig, SFTTrainer

ANIMALS = ("cat", "cow", "dog", "horse", "lion", "mouse", "pig", "whale")
OTHERS = ("book", "car", "chair", "cup", "door", "lamp", "pen", "shoe")
NUM_DEMONSTRATIONS = 20

problems = [problem(random.Random(number), ANIMALS, OTHERS) for number in range(NUM_DEMONSTRATIONS)]
columns = {
    "prompt": [[{"role": "user", "content": each.question}] for each in problems],
    "completion": [[{"role": "assistant", "content": each.solution}] for each in problems],
}
settings = SFTConfig(
    output_dir=sys.argv[2],
    num_train_epochs=1,
    per_device_train_batch_size=1,
    learning_rate=2e-4,
    use_cpu=not torch.cuda.is_available(),
    model_init_kwargs={"dtype": "float32"},
    gradient_checkpointing=False,
    bf16=False,
    save_strategy="no",
    report_to="none",
)
trainer = SFTTrainer(model=sys.argv[1], train_dataset=Dataset.from_dict(columns), args=settings)
trainer.train()
trainer.save_model()
