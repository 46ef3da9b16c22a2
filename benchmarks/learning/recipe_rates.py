"""Try a learning rate on a recipe, in one process that computes in bfloat16.

    python -m benchmarks.learning.recipe_rates RECIPE RATE NUM_VERSIONS [SEED]

Out: a JSON line with the held-out reward at the end, and the training reward of each version. A rate of 0 with one version
gives the held-out reward of the base model.
"""

import json
import sys
import tempfile
from pathlib import Path

from benchmarks.learning import thinning_run
from p2prl.recipe import find
from p2prl.runtime.paths import Home

if __name__ == "__main__":
    name, rate, num_versions, seed = [*sys.argv[1:], "0"][:4]
    recipe = find(name)[0]
    learner = recipe.learner.model_copy(update={"learning_rate": float(rate), "compute": "bfloat16"})
    recipe, size = recipe.model_copy(update={"learner": learner}), (int(seed), int(num_versions), recipe.eval.prompts)
    with tempfile.TemporaryDirectory() as folder:
        found = thinning_run.run(recipe, "one", *size, Home.locate().models, Path(folder))
    print(json.dumps({"recipe": name, "rate": float(rate), "seed": int(seed)} | found))
