"""Reads explained.toml, the survivors that need no test."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import NamedTuple

from tests.soak.mutation.mutants import Mutant


class Key(NamedTuple):
    path: str
    function: str
    was: str
    becomes: str
    repeat: int = 0


def key_of(mutant: Mutant) -> Key:
    return Key(mutant.path, mutant.function, mutant.was, mutant.becomes, mutant.repeat)


def explanations() -> dict[Key, str]:
    entries = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {
        Key(path, **{name: value for name, value in entry.items() if name != "why"}): entry["why"]
        for path, of_file in entries.items()
        for entry in of_file
    }
