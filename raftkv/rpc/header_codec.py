"""Header compression (HPACK, RFC 7541) with caches, because the headers of gRPC calls are nearly always the same.

The hpack library processes every header of every call, which is a large part of the cost of a small call. This module
avoids most of that work:

- The encoder never uses the dynamic table. A header therefore always encodes to the same bytes, which can be cached.
- The decoder caches whole header blocks. A block may refer to the dynamic table, so the decoder clears its caches
  whenever that table changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import hpack
from hpack.exceptions import HPACKDecodingError
from hpack.hpack import decode_integer, encode_integer
from hpack.table import HeaderTable

from raftkv.rpc.trailers import RETRY_AFTER_TRAILER

CACHE_ENTRIES_MAX: Final = 512
"""The maximum number of entries in each cache."""
CACHE_ENTRY_BYTES_MAX: Final = 512
"""The maximum size of a header or block that is cached."""
SHORT_BLOCK_BYTES: Final = 200
"""Header blocks up to this size are decoded without checking the connection's 1 MiB limit on decoded headers.

They cannot exceed that limit. In the worst case, each byte refers to a table entry of 4 KiB, so 200 bytes decode to at
most 800 KiB.
"""
_VARYING_HEADERS: Final = ("grpc-timeout", RETRY_AFTER_TRAILER)
"""The headers that the encoder does not cache, because their many different values would fill the cache."""

# The leading bits of a field's first byte give its type (RFC 7541, section 6).
# An indexed field is a reference to a table entry.
_INDEXED: Final = 0x80
# An HPACK field of this type is a literal header that is added to the dynamic table.
_ADD_TO_TABLE: Final = 0x40
# An HPACK field of this type gives the dynamic table a new size.
_TABLE_SIZE: Final = 0x20
# The encoded field that sets the size of the dynamic table to 0.
_EMPTY_TABLE: Final = bytes([_TABLE_SIZE])

HeaderList = list[tuple[bytes, bytes]]
# The cache of encoded headers by (name, value), which all connections share.
_encoded_headers: dict[tuple[str, str], bytes] = {}


class HeaderEncoder:
    """Encodes the headers that one side of a connection sends."""

    def __init__(self) -> None:
        self.header_table_size = 0
        """The h2 library stores the peer's table size limit here. This encoder uses no table, and ignores the limit."""
        self.pending_table_size_update = _EMPTY_TABLE
        """The bytes that must start the connection's first header block, to set the size of the dynamic table to 0.

        This attribute is empty once the bytes have been sent.
        """

    def encode(self, headers: Iterable[tuple[str, str]]) -> bytes:
        """Return the next header block of the connection."""
        size_update, self.pending_table_size_update = self.pending_table_size_update, b""
        return size_update + encode_block(headers)


def encode_block(headers: Iterable[tuple[str, str]]) -> bytes:
    """Return a header block that is valid on any connection."""
    return b"".join([_encoded_headers.get(header) or _encode_header(*header) for header in headers])


def _encode_header(name: str, value: str) -> bytes:
    raw_name = name.encode()
    raw_value = value.encode()
    name_index, index_by_value = HeaderTable.STATIC_TABLE_MAPPING.get(raw_name, (0, {}))
    if raw_value in index_by_value:
        encoded = encode_integer(index_by_value[raw_value], prefix_bits=7)
        encoded[0] |= _INDEXED
    else:
        encoded = encode_integer(name_index, prefix_bits=4)
        if not name_index:
            encoded += _encode_string(raw_name)
        encoded += _encode_string(raw_value)
    is_worth_caching = len(encoded) <= CACHE_ENTRY_BYTES_MAX and name not in _VARYING_HEADERS
    if is_worth_caching and len(_encoded_headers) < CACHE_ENTRIES_MAX:
        _encoded_headers[(name, value)] = bytes(encoded)
    return bytes(encoded)


def _encode_string(text: bytes) -> bytearray:
    return encode_integer(len(text), prefix_bits=7) + text


class HeaderDecoder(hpack.Decoder):
    """Decodes the headers that one side of a connection receives."""

    def __init__(self) -> None:
        super().__init__()
        # The decoded headers of each cached block. The entries are valid only for the current dynamic table.
        self._decoded_blocks: dict[bytes, HeaderList] = {}
        self.text_headers_by_block: dict[bytes, Mapping[str, str]] = {}
        """Maps an encoded block to its headers as strings. Filled by `cache_text_headers`."""
        self.predecoded_headers: HeaderList | None = None
        """If set, the next `decode` returns these headers instead of decoding its argument. A caller sets this before
        passing an already decoded block to h2, because decoding a block twice would corrupt the dynamic table."""

    def cache_text_headers(self, block: bytes, headers: Mapping[str, str]) -> None:
        """Add the block that was just decoded to `text_headers_by_block`, but only if `decode` has cached it too."""
        if block in self._decoded_blocks:
            self.text_headers_by_block[block] = headers

    def decode(self, data: bytes, raw: bool = False) -> HeaderList:  # type: ignore[override]
        """Return the headers of one block, like the base class: as bytes if `raw` is set, and otherwise as strings."""
        if not raw:
            return list(super().decode(data, raw))
        if self.predecoded_headers is not None:
            headers, self.predecoded_headers = self.predecoded_headers, None
            return headers
        cached = self._decoded_blocks.get(data)
        if cached is not None:
            return cached.copy()
        entries = self.header_table.dynamic_entries
        newest_entry = entries[0] if entries else None
        entry_count = len(entries)
        sets_table_size = data[:1] and data[0] & (_INDEXED | _ADD_TO_TABLE | _TABLE_SIZE) == _TABLE_SIZE
        is_short = not sets_table_size and len(data) <= SHORT_BLOCK_BYTES
        headers = self._decode_short(data) if is_short else list(super().decode(data, raw))
        # If this block has changed the dynamic table, the cached blocks may now decode differently.
        if sets_table_size or len(entries) != entry_count or (entries and entries[0] is not newest_entry):
            self._decoded_blocks.clear()
            self.text_headers_by_block.clear()
        elif len(self._decoded_blocks) < CACHE_ENTRIES_MAX and len(data) <= CACHE_ENTRY_BYTES_MAX:
            self._decoded_blocks[bytes(data)] = headers.copy()
        return headers

    def _decode_literal_index(self, data: bytes | memoryview) -> tuple[hpack.HeaderTuple, int]:
        # Convert the data to bytes, because hpack 4.1 would otherwise store memoryviews in the dynamic table.
        return self._decode_literal(bytes(data), should_index=True)

    def _decode_short(self, block: bytes) -> HeaderList:
        """Decode a short block without the library's overhead for table references.

        This speeds up calls with a deadline. Their `grpc-timeout` header varies, so their blocks often miss the cache.
        All the other headers in those blocks are table references.
        """
        headers: HeaderList = []
        get_table_entry = self.header_table.get_by_index
        offset = 0
        while offset < len(block):
            first_byte = block[offset]
            if first_byte == 0xFF:
                # This field is a table reference whose index continues in further bytes.
                index, field_bytes = decode_integer(block[offset:], prefix_bits=7)
                header = get_table_entry(index)
            elif first_byte & _INDEXED:
                header = get_table_entry(first_byte - _INDEXED)
                field_bytes = 1
            elif first_byte & _ADD_TO_TABLE or not first_byte & _TABLE_SIZE:
                header, field_bytes = self._decode_literal(
                    block[offset:], should_index=bool(first_byte & _ADD_TO_TABLE)
                )
            else:
                raise HPACKDecodingError("a new table size must come before the first header")
            headers.append(header)
            offset += field_bytes
        return headers
