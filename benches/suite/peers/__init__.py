"""Nezha next to PostgreSQL, MongoDB, NATS and Ceph."""
