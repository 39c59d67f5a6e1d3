"""Access to LevelDB: the Python binding, a wrapper for open databases, and code that reads and repairs its files."""
