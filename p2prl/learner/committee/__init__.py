"""Several learners compute one gradient: the leader assigns work units, and members return partial gradients."""
