"""Print a few problems of animals.py that are solved line by line. They use none of the task's words."""

import json
import random

from animals import problem

ANIMALS = ("cat", "cow", "dog", "horse", "lion", "mouse", "pig", "whale")
OTHERS = ("book", "car", "chair", "cup", "door", "lamp", "pen", "shoe")
NUM_DEMONSTRATIONS = 20

for number in range(NUM_DEMONSTRATIONS):
    question, solution, answer = problem(random.Random(number), ANIMALS, OTHERS)
    print(json.dumps({"question": question, "completion": solution, "answer": answer}))
