"""The etcd API, compared with a real etcd and used by etcd's clients."""
