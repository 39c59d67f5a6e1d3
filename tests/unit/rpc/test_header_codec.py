"""raftkv's HPACK encoder and decoder cache their results, and must agree with the hpack library, which does not.

The encoder caches single headers, at most `CACHE_ENTRIES_MAX` for all connections. The decoder caches whole blocks.
"""

from __future__ import annotations

import random

import hpack
import pytest

from raftkv.rpc import header_codec
from raftkv.rpc.header_codec import HeaderDecoder, HeaderEncoder

NAMES = [":status", ":path", "content-type", "te", "grpc-status", "grpc-timeout", "user-agent", "x-" + "long" * 40]
VALUES = [
    "",
    "200",
    "0",
    "trailers",
    "application/grpc",
    "/etcdserverpb.KV/Range",
    "5000m",
    "é",
    "v" * 300,
    "w" * 5_000,
]


def headers(chance: random.Random) -> list[tuple[str, str]]:
    """Return one to eight random headers."""
    return [(chance.choice(NAMES), chance.choice(VALUES)) for _ in range(chance.randrange(1, 9))]


@pytest.mark.parametrize("seed", range(5))
def test_what_is_encoded_decodes_to_the_same(seed: int) -> None:
    chance = random.Random(seed)
    encoder = HeaderEncoder()
    decoder = hpack.Decoder()
    for _ in range(100):
        sent = headers(chance)
        assert [tuple(each) for each in decoder.decode(encoder.encode(sent))] == sent


def test_the_cache_of_encoded_headers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(header_codec, "_encoded_headers", {})
    HeaderEncoder().encode(("x-number", str(number)) for number in range(2 * header_codec.CACHE_ENTRIES_MAX))
    assert len(header_codec._encoded_headers) == header_codec.CACHE_ENTRIES_MAX


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_remembered_blocks_follow_the_senders_table(seed: int) -> None:
    """Repeated blocks decode as in the library, although the same bytes mean other headers once the table changes.

    The sender mostly repeats four lists of headers. Now and then it replaces one, or resizes its dynamic table.
    """
    chance = random.Random(seed)
    encoder = hpack.Encoder()
    ours = HeaderDecoder()
    theirs = hpack.Decoder()
    recent = [headers(chance) for _ in range(4)]
    for _ in range(500):
        if chance.random() < 0.02:
            recent[chance.randrange(4)] = headers(chance)
        if chance.random() < 0.01:
            encoder.header_table_size = chance.choice((0, 100, 1_000, 4_096))
        block = encoder.encode(chance.choice(recent))
        assert ours.decode(block, raw=True) == list(theirs.decode(block, raw=True))


def test_a_block_that_is_known_is_not_decoded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder = HeaderEncoder()
    decoder = HeaderDecoder()
    # Skip the connection's first block, which also sets the table size and so differs from all later ones.
    encoder.encode([])
    sent = [(":status", "200"), ("grpc-status", "0")]
    first = decoder.decode(encoder.encode(sent), raw=True)
    # Remove both ways to decode a block: the library's, and raftkv's own for short blocks.
    monkeypatch.delattr(hpack.Decoder, "decode")
    monkeypatch.delattr(HeaderDecoder, "_decode_short")
    assert decoder.decode(encoder.encode(sent), raw=True) == first
