"""Finds out whether a replica is damaged or differs from the others, and repairs what can be repaired."""
