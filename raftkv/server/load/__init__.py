"""Limits on how much of a node's resources its callers may use."""
