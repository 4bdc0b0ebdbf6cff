"""Kubernetes on Nezha, and Nezha on Kubernetes."""
