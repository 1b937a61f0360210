"""Other client libraries, and Patroni."""
