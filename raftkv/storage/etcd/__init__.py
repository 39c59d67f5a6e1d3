"""Reads and writes etcd's snapshot files, and recognizes etcd's data directory."""
