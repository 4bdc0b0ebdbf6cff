"""The examples and the crates of the clients."""
