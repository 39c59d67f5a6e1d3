"""etcd's files: its snapshots and its data directory."""
