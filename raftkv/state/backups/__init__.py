"""Converts a state to and from backups, including the snapshots of etcd."""
