"""Parses `--chmod` values: an octal mode, or symbolic changes as in chmod(1).

Sources: POSIX chmod, "Extended description"; Dockerfile reference, COPY --chmod.
"""

import re
import stat
from dataclasses import dataclass

_OCTAL = re.compile(r"0?[0-7]{3,4}\Z")
_CLAUSE = re.compile(r"([ugoa]*)((?:[-+=](?:[rwxXst]*|[ugo]))+)\Z")
_ACTION = re.compile(r"([-+=])([rwxXst]*|[ugo])(?=[-+=]|\Z)")
_BITS = {"r": 0o444, "w": 0o222, "x": 0o111, "s": stat.S_ISUID | stat.S_ISGID, "t": stat.S_ISVTX}
_WHO = {"u": 0o4700, "g": 0o2070, "o": 0o1007, "a": 0o7777}
_SHIFTS = {"u": 6, "g": 3, "o": 0}
TEXT_MAX = 200


@dataclass(frozen=True, slots=True)
class ModeChange:
    """A parsed symbolic `--chmod` value, such as `u=rwX,go=rX`.

    Each action is a tuple of the mask of the affected bits, the operator (+, - or =) and the permission letters.
    """

    text: str
    actions: tuple[tuple[int, str, str], ...]

    def apply(self, mode: int) -> int:
        """Returns the permission bits that result from applying this symbolic chmod to a file's `mode`.

        `mode` must include the file type, because directories are treated differently.
        """
        result = stat.S_IMODE(mode)
        for mask, operator, what in self.actions:
            bits = self._bits(what, result, is_directory=stat.S_ISDIR(mode)) & mask
            if operator == "=":
                # A directory keeps its set-ID bits unless they are named (GNU chmod).
                cleared = mask & 0o1777 if stat.S_ISDIR(mode) else mask
                result = (result & ~cleared) | bits
            elif operator == "+":
                result |= bits
            else:
                result &= ~bits
        return result

    @staticmethod
    def _bits(what: str, mode: int, *, is_directory: bool) -> int:
        if what in _SHIFTS:  # As in g=u, the permissions of one class are copied to others.
            permissions = (mode >> _SHIFTS[what]) & 0o7
            return permissions * 0o111
        bits = 0
        for letter in what:
            if letter != "X":
                bits |= _BITS[letter]
            elif is_directory or mode & 0o111:
                bits |= 0o111
        return bits


def read_mode(text: str) -> int | ModeChange | None:
    """Parses an octal or symbolic mode. Returns None if the text is invalid."""
    if _OCTAL.match(text):
        return int(text, 8)
    if len(text) > TEXT_MAX:
        return None
    actions = []
    for clause in text.split(","):
        match = _CLAUSE.match(clause)
        if not match:
            return None
        mask = 0
        for who in match.group(1) or "a":
            mask |= _WHO[who]
        actions += [(mask, operator, what) for operator, what in _ACTION.findall(match.group(2))]
    return ModeChange(text, tuple(actions))
