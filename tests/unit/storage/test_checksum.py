"""Stored checksums must never change, whichever library computes them."""

import random

import pytest

from raftkv.storage.checksum import crc32c


def bit_by_bit(data):
    """Compute CRC-32C from its definition."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def test_the_examples_of_rfc_3720():
    assert [crc32c(data) for data in (bytes(32), b"\xff" * 32, bytes(range(32)))] == [
        0x8A9136AA,
        0x62A8AB43,
        0x46DD794E,
    ]


@pytest.mark.parametrize("size", [0, 1, 7, 16, 127, 256, 1025, 20_000])
def test_every_size_whole_and_continued(size):
    """The library chooses its instructions by the size."""
    data = random.Random(size).randbytes(size)
    assert crc32c(data) == crc32c(data[size // 3 :], crc32c(data[: size // 3])) == bit_by_bit(data)
