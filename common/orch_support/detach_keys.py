"""Parses and detects detach keys: the key sequence that leaves a terminal session without stopping its process."""

from typing import Final

DEFAULT_KEYS: Final = "ctrl-p,ctrl-q"
_MOST_KEYS: Final = 16


def parse_keys(text: str) -> bytes:
    """Converts Docker's key notation, such as ``ctrl-p,ctrl-q``, to the bytes that a terminal sends.

    Raises:
        ValueError: a key is unknown.
    """
    if not text:
        return b""
    keys = bytearray()
    if text.count(",") >= _MOST_KEYS:
        raise ValueError(f"there are more than {_MOST_KEYS} keys")
    for word in text.split(","):
        name = word.strip()
        letter = name.removeprefix("ctrl-").upper()
        is_control = name.startswith("ctrl-") and len(letter) == 1 and "@" <= letter <= "_"
        if len(name) == 1 and name.isascii():
            keys += name.encode()
        elif is_control:
            keys.append(ord(letter) - ord("@"))
        else:
            advice = "use a comma-separated list of letters, ctrl-a to ctrl-z, ctrl-@, ctrl-[, ctrl-], ctrl-^ or ctrl-_"
            raise ValueError(f"{name!r} is not a valid key; {advice}")
    return bytes(keys)


class DetachKeys:
    """Detects the detach key sequence in a user's terminal input, even if the sequence spans several reads.

    Args:
        keys: the sequence; empty to disable detaching.
    """

    def __init__(self, keys: bytes) -> None:
        self._keys = keys
        self._buffered = b""

    def feed(self, typed: bytes) -> tuple[bytes, bool]:
        """Scans newly typed input, and returns the bytes to forward and whether the detach sequence was typed.

        Bytes that could be the start of the sequence are withheld until the next call.
        """
        if not self._keys:
            return typed, False
        data = self._buffered + typed
        place = data.find(self._keys)
        if place >= 0:
            self._buffered = b""
            return data[:place], True
        buffered = self._partial_length(data)
        self._buffered = data[len(data) - buffered :]
        return data[: len(data) - buffered], False

    def _partial_length(self, data: bytes) -> int:
        """Returns how many bytes at the end of `data` could be the start of the sequence."""
        for length in range(len(self._keys) - 1, 0, -1):
            if data.endswith(self._keys[:length]):
                return length
        return 0
