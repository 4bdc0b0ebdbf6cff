"""Nezha as pods on a real node."""
