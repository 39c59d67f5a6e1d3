"""The command `raftkv node`, and the sources of its settings."""
