"""The checksum of records, snapshots and LevelDB's own files."""

from fastcrc.crc32 import iscsi

# This is an alias, because a wrapper function would add a call for every record.
crc32c = iscsi
"""`crc32c(data)` returns the CRC32C (Castagnoli) of `data`. `crc32c(b, crc32c(a))` equals `crc32c(a + b)`."""
