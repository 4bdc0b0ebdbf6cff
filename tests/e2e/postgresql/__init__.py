"""PostgreSQL with Patroni on Nezha."""
