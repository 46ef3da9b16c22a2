"""The chain of signed manifests: their contents, order, storage and credit."""
