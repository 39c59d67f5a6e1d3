"""LevelDB: its binding, options and files."""
