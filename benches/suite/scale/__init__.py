"""The benchmarks of large stores: `steps` is the mode `scale`, and `many_keys` is the mode `keys`."""
