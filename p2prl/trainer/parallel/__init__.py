"""Training on several GPUs or machines: ranks, FSDP2 shards, and compressed partial gradients."""
