"""Recipes for work that must happen once: idempotent calls, event logs and sagas."""
