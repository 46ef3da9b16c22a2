"""Keep the whole home within `storage.cache`: measure it, find what can go, and delete that when space is needed."""
