"""The process in which the tests of this folder run real storage and record its file operations."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.soak.crashes import Player


@pytest.fixture(scope="session")
def player() -> Iterator[Player]:
    if sys.platform != "linux" or not shutil.which("cc"):
        pytest.skip("crash images need Linux and a C compiler")
    with closing(Player()) as started:
        yield started
