"""A node's settings, parsed and validated."""
