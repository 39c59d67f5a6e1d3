"""Damages LevelDB's tables."""

from pathlib import Path


def flip_bit(state: Path, stored: bytes) -> None:
    """Flip one bit of `stored` in place, so that an open database sees it too."""
    tables = [path for path in state.glob("*.ldb") if stored in path.read_bytes()]
    assert tables
    for table in tables:
        with table.open("r+b") as file:
            file.seek(file.read().index(stored))
            file.write(bytes([stored[0] ^ 1]))
