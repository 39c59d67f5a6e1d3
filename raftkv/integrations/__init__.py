"""Adapters for other libraries. Each adapter is a separate module, and only that module imports its library."""
