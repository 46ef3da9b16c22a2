"""The policy as the trainer runs it: layers on bf16 weights, the chunked LM head, per-sample gradient norms."""
