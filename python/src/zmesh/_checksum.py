"""CRC32C (Castagnoli) without a compiled extension."""

from __future__ import annotations

from functools import lru_cache

_POLYNOMIAL = 0x82F63B78
_LANES = 512
"""Number of words folded in parallel. For less than one block, a bytewise loop is as fast."""


def _table() -> list[int]:
    table = []
    for byte in range(256):
        for _ in range(8):
            byte = byte >> 1 ^ (_POLYNOMIAL if byte & 1 else 0)
        table.append(byte)
    return table


_TABLE = _table()


def crc32c(data: bytes) -> int:
    """Returns the checksum of ``data``.

    >>> hex(crc32c(b"123456789"))
    '0xe3069283'
    """
    crc = 0xFFFFFFFF
    block = 4 * _LANES
    if len(data) >= 2 * block:
        folded, end = _fold(data, block)
        crc, data = 0, folded + data[end:]
    table = _TABLE
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def _fold(data: bytes, block: int) -> tuple[bytes, int]:
    """Folds all whole blocks into one block that has the same checksum for an initial value of 0.

    A CRC is linear: each word of a block can be advanced over the next block independently, and added (XOR)
    there. `bytes.translate` advances one byte of every word in a single call, ten times faster than a Python
    loop.
    """
    tables = _carry(block)
    state = [0, 0, 0, 0]
    end = len(data) - len(data) % block
    for start in range(0, end, block):
        carried = [0, 0, 0, 0]
        if start:
            planes = [plane.to_bytes(_LANES, "little") for plane in state]
            for plane, row in zip(planes, tables):
                for out, table in enumerate(row):
                    carried[out] ^= int.from_bytes(plane.translate(table), "little")
        else:
            carried = [0xFF] * 4  # The initial value, XORed into the first four bytes.
        for out in range(4):
            lane = data[start + out : start + block : 4]
            state[out] = carried[out] ^ int.from_bytes(lane, "little")
    folded = bytearray(block)
    for out in range(4):
        folded[out::4] = state[out].to_bytes(_LANES, "little")
    return bytes(folded), end


@lru_cache(maxsize=1)
def _carry(distance: int) -> list[list[bytes]]:
    """Returns tables that advance a word by ``distance`` bytes, indexed by input byte and output byte."""

    def carried(word: int) -> int:
        for _ in range(distance):
            word = _TABLE[word & 0xFF] ^ word >> 8
        return word

    bits = [carried(1 << bit) for bit in range(32)]
    tables = []
    for position in range(4):
        words = []
        for byte in range(256):
            word = 0
            for bit in range(8):
                if byte >> bit & 1:
                    word ^= bits[8 * position + bit]
            words.append(word)
        tables.append([bytes(word >> 8 * out & 0xFF for word in words) for out in range(4)])
    return tables
