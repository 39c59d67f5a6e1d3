"""The LevelDB binding: plyvel-next if installed, otherwise plyvel. Always import `leveldb` from here.

Both have the same API. The fallback is needed because plyvel-next has wheels only for Python 3.12 and later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import plyvel as leveldb  # typed by typings/plyvel.pyi
else:
    try:
        import plyvel_next as leveldb
    except ImportError:
        import plyvel as leveldb

__all__ = ["leveldb"]
