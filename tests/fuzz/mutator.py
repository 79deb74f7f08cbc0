"""Turns valid inputs into almost valid ones."""

import copy
import json
import re
from random import Random

_WORDS = (
    *(bytes([byte]) for byte in b"\0\n\r\t \\\"'$:/=,.-*?[]{}()<>#&!%@^|\x1b\x80\xc0\xff"),
    *b"0 -1 65536 4294967296 99999999999999999999 1e999 nan .inf null true .. ${ {{ }} << [z-a] \\ud800".split(),
    *(text.encode() for text in "\u00b2\u0663\u0130\u2028\ufeff"),
    b"",
    b"9" * 5000,
    b"a" * 300,
)
_VALUES = (
    None, True, 0, -1, 2**31, 2**64, 1.5, 1e308, float("inf"), float("nan"), "", "x", "\ud800",
    [], {}, [None], [[]], [{}], {"": None},
)  # fmt: skip
_MAX_BYTES = 65536


def mutate_bytes(data: bytes, random: Random) -> bytes:
    """Applies one to three edits: flip, delete, truncate, repeat, insert, or replace a word."""
    for _ in range(random.choice((1, 1, 2, 3))):
        # Edits start at words, so that the padding of binary formats does not absorb them.
        words = list(re.finditer(rb"[0-9]+|[A-Za-z_]+|\0+|.", data, re.DOTALL))
        start, end = random.choice(words).span() if words else (0, 0)
        word, length = random.choice(_WORDS), random.randint(1, 12)
        new, end = random.choice(
            [
                (random.randbytes(1), start + 1),
                (b"", start + length),
                (b"", len(data)),
                (data[start : start + length] * random.choice((1, 1, 30, 1200)), start),
                (word, start),
                (word, end),
                (word, end),
                (word, start + len(word)),
            ]
        )
        data = (data[:start] + new + data[end:])[:_MAX_BYTES]
    return data


def mutate(seed: object, random: Random) -> bytes:
    """Mutates bytes as they are. Any other seed is a JSON document, and usually keeps a valid syntax."""
    if isinstance(seed, bytes) or random.random() < 0.1:
        return mutate_bytes(encode(seed), random)
    root = [copy.deepcopy(seed)]
    places = [(root, 0)]
    for parent, key in places:
        value = parent[key]
        if isinstance(value, dict | list):
            places += [(value, key) for key in (value if isinstance(value, dict) else range(len(value)))]
    parent, key = random.choice(places)
    if isinstance(parent[key], str | int) and random.random() < 0.6:
        parent[key] = mutate_bytes(str(parent[key]).encode(), random).decode(errors="replace")
    elif parent is not root and random.random() < 0.2:
        del parent[key]
    else:
        parent[key] = random.choice(_VALUES)
    return encode(root[0])


def encode(seed: object) -> bytes:
    """Returns a seed as input for a parser."""
    return seed if isinstance(seed, bytes) else json.dumps(seed).encode()
