"""The LevelDB binding. Always import `leveldb` from here.

It is plyvel-next if that is installed, and otherwise `c_api`, which calls the system's library. Both have the API in
typings/plyvel_next.pyi. Setting RAFTKV_LEVELDB selects `c_api` even if plyvel-next is installed.

Importing this module raises `LevelDbMissing` if there is no LevelDB at all.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

# If the extra `server` is not installed, this import fails first, so that the error names a missing Python package
# instead of the LevelDB library.
import raftkv.storage.checksum  # noqa: F401
from raftkv.storage.leveldb.library import VARIABLE

if TYPE_CHECKING:
    import plyvel_next as leveldb
elif os.environ.get(VARIABLE):
    from raftkv.storage.leveldb import c_api as leveldb
else:
    try:
        import plyvel_next as leveldb
    except ImportError:
        leveldb = None
    # This import is outside the `except` block, so that its error does not appear to be caused by the failed import
    # of plyvel.
    if leveldb is None:
        from raftkv.storage.leveldb import c_api as leveldb

__all__ = ["leveldb"]
