"""Limits on what callers may use of a node."""
