"""Headers that are encoded and decoded from memory, against the library hpack, which does each anew."""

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
    return [(chance.choice(NAMES), chance.choice(VALUES)) for _ in range(chance.randrange(1, 9))]


@pytest.mark.parametrize("seed", range(5))
def test_what_is_encoded_decodes_to_the_same(seed: int) -> None:
    chance, encoder, decoder = random.Random(seed), HeaderEncoder(), hpack.Decoder()
    for _ in range(100):
        sent = headers(chance)
        assert [tuple(each) for each in decoder.decode(encoder.encode(sent))] == sent
    assert len(header_codec._encoded_headers) <= header_codec.CACHE_ENTRIES_MAX


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_remembered_blocks_follow_the_senders_table(seed: int) -> None:
    """The same bytes mean other headers once the table has changed, also by a new size."""
    chance, encoder = random.Random(seed), hpack.Encoder()
    ours, theirs = HeaderDecoder(), hpack.Decoder()
    recent = [headers(chance) for _ in range(4)]
    for _ in range(500):
        if chance.random() < 0.02:
            recent[chance.randrange(4)] = headers(chance)
        if chance.random() < 0.01:
            encoder.header_table_size = chance.choice((0, 100, 1_000, 4_096))
        block = encoder.encode(chance.choice(recent))
        assert ours.decode(block, raw=True) == list(theirs.decode(block, raw=True))


def test_a_block_that_is_known_is_not_decoded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder, decoder = HeaderEncoder(), HeaderDecoder()
    encoder.encode([])  # the first block is longer than the others
    sent = [(":status", "200"), ("grpc-status", "0")]
    first = decoder.decode(encoder.encode(sent), raw=True)
    monkeypatch.delattr(hpack.Decoder, "decode")
    assert decoder.decode(encoder.encode(sent), raw=True) == first
