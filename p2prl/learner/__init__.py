"""The daemon's side of training: it picks batches of admitted groups, and has the trainer process make versions of them."""
