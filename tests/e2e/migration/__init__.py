"""Moves from etcd and back, and etcd's tools and flags."""
