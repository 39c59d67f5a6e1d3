"""With every supported Python, the installation has the right LevelDB binding and the command."""

from __future__ import annotations

import os
import shutil
import sys

import pytest

from raftkv.storage.leveldb.binding import leveldb

pytestmark = [pytest.mark.integration, pytest.mark.smoke]


def test_the_database_is_the_one_meant_for_this_python() -> None:
    """Python 3.14 uses plyvel_next. Later ones, or RAFTKV_LEVELDB, use the system's."""
    if os.environ.get("RAFTKV_LEVELDB") or sys.version_info >= (3, 15):
        assert leveldb.__name__ == "raftkv.storage.leveldb.c_api"
    else:
        assert leveldb.__name__ == "plyvel_next"


def test_the_command_line_is_installed() -> None:
    assert shutil.which("raftkv", path=sys.prefix + "/bin")
