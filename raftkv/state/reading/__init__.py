"""Reads the key space at the current or a past revision."""
