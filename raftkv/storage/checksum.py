"""The checksum of records, snapshots and LevelDB's own files."""

from fastcrc.crc32 import iscsi

crc32c = iscsi  # not wrapped, because every record passes through it
"""`crc32c(data)` returns the CRC32C (Castagnoli) of `data`. `crc32c(b, crc32c(a))` equals `crc32c(a + b)`."""
