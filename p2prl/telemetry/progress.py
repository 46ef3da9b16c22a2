"""Words for a run's progress, which `p2prl status` and the Python API share."""

from p2prl.telemetry.status import TrainingStatus

MIN_SPEED_UP = 1.1  # A smaller estimate is no gain to speak of.


def progress_text(step: int, goal: int, step_s: float | None) -> str:
    """Return "version 30 of 120, about 12 min left", where a step takes `step_s`."""
    text = f"version {step} of {goal}"
    if step >= goal or step_s is None:
        return text
    return f"{text}, about {_rough((goal - step) * step_s)} left"


def pace_text(training: TrainingStatus) -> str:
    """Compare the swarm with its leader alone. More groups shorten a run only as far as the model learns from them."""
    if not training.speed_up or training.speed_up < MIN_SPEED_UP:
        return ""
    text = f"up to {training.speed_up:.1f} times as many groups that teach as the leader alone"
    if training.step_speed_up and training.step_speed_up < training.speed_up:
        text += f", in {training.step_speed_up:.1f} times as many steps"
    text += "; the time to a reward usually gains less"
    return text + (f"; this node contributes {training.own_work}" if training.own_work else "")


def _rough(duration_s: float) -> str:
    for unit, unit_s in (("days", 86400), ("h", 3600), ("min", 60)):
        if duration_s >= 2 * unit_s:
            return f"{duration_s / unit_s:.0f} {unit}"
    return f"{max(1.0, duration_s):.0f} s"


def warm_start_text(training: TrainingStatus) -> str:
    if (progress := training.warm_start) is None:
        return ""
    text = f"the leader trains version {training.warm_start_step} on demonstrations"
    if progress.loss is None or progress.time_left_s is None:
        return text
    left = _rough(progress.time_left_s)
    return f"{text}: step {progress.step} of {progress.num_steps}, loss {progress.loss:.3g}, about {left} left"


def held_out_text(training: TrainingStatus, start_step: int) -> str:
    """Return the newest evaluation with its parts, beside that of the recipe's first version, or ""."""
    if training.eval_reward is None:
        return ""
    error = f" +- {training.eval_error:.2g}" if training.eval_error else ""
    parts = [f"{training.eval_reward:.3f}{error} at version {training.eval_version}"]
    is_first = training.eval_version == str(start_step)
    earlier = [] if training.eval_base is None or is_first else [f"{training.eval_base:.3f} at version {start_step}"]
    if training.eval_version == str(training.warm_start_step or None):
        parts[0] += ", the warm start"
    elif training.eval_warm_start is not None and training.warm_start_step != start_step:
        earlier.append(f"{training.eval_warm_start:.3f} after the warm start")
    if earlier:
        parts[0] += f" (from {', and '.join(earlier)})"
    if training.eval_unscored:
        parts.append(f"without {training.eval_unscored:.0%} that could not be scored")
    for name, (now, before) in (*training.eval_functions.items(), *training.eval_sets.items()):
        if now is not None:
            parts.append(f"{name} {now:.3f}" + ("" if before is None or is_first else f" (from {before:.3f})"))
    return ", ".join(parts)


def best_text(training: TrainingStatus) -> str:
    if training.best_score is None:
        return ""
    if str(training.best_step) == training.eval_version:  # `held_out_text` has its score
        return f"version {training.best_step}"
    return f"version {training.best_step}, whose {training.best_measure} is {training.best_score:.3f}"
