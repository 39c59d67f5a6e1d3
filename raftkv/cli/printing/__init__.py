"""Output formats and progress lines."""
