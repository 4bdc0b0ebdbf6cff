"""The benchmarks, with little data."""
