"""A Kubernetes cluster with one real node."""
