"""Snapshots and backups: their format, and how they are written, sent and installed."""
