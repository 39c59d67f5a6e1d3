"""The kit that tests and benchmarks share. docs/internals/contributing.md says what to use when."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
"""The checkout."""
