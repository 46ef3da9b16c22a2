"""The bytes and seconds that weights and messages cost on the network."""
