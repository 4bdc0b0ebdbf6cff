"""A control plane with fake nodes on three members."""
