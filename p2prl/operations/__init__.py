"""What a founder does to a run: create, try and continue a recipe, evaluate a model, and export it.

The command line and the Python API both call these functions. Each takes the node's home, a typed request and a `Reporter`.
It returns a typed result or raises a `P2prlError`, and it neither prints nor reads the terminal.

    new_recipe.py       new_recipe      write a recipe for a model and a task
    checks/trial.py     try_recipe      train any warm start, sample, and propose settings
    successor.py        continue_run    go on from the trained weights with a changed recipe
    members/removal.py  remove_members  replace the invite of a swarm among friends
    runs/evaluate.py    evaluate        score a model on the test set, or compare two
    runs/export.py      export          write a version as a Hugging Face folder

A new recipe gets the founder's model, data and code from `inputs/`, and its other values from `defaults/`.
"""
