"""The trainer process: turns a batch of rollout groups into the next version's weights. Only `protocol` is torch-free."""
