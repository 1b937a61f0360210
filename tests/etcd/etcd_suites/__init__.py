"""etcd's own black-box suites."""
