"""End-to-end tests with real programs: etcd, its clients, Docker, Kubernetes and PostgreSQL. tests/pytest runs them."""
