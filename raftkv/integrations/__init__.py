"""Adapters for other libraries. Each is a module of its own, and only that module imports its host."""
