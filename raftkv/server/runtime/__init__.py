"""Runs the replica: gives it ticks, messages and requests, and executes its effects."""
