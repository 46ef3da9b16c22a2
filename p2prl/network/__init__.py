"""Bytes between peers: the transport interface, rate limits, and the implementation on hivemind."""
