"""Runs of the fault harness."""
