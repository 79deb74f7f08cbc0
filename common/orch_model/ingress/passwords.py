"""Parses the password file for basic auth, which is the secret that a route names in ``basic_auth``.

Error messages never quote any of the file's content.
"""

import codecs
import re
from collections.abc import Iterable
from typing import Final

from orch_proto import defaults

#: Matches the password hashes that htpasswd and crypt(3) write.
_HASH: Final = re.compile(r"\$\$?(apr1|1|2[abxy]?|5|6|7|g?y|argon2(id|i|d))\$.*\$.{20}|\{S?SHA\}.{28}")
#: Control characters, which RFC 7617, section 2, forbids in names and passwords.
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
#: The minimum length of NIST SP 800-63B, section 5.1.1.2. A shorter password works, but draws a warning.
SHORTEST_SAFE_PASSWORD: Final = 8


def parse_passwords(data: bytes) -> list[bytes]:
    """Parses a basic auth password file, and returns each ``NAME:PASSWORD`` pair as a client would send it.

    Empty lines and lines that start with # are skipped. A password may contain colons. A name may have several
    passwords, so that a password can be rotated without downtime.

    Raises:
        ValueError: a line is not valid, or the file has no passwords or too many.
    """
    lines = data.removeprefix(codecs.BOM_UTF8).splitlines()
    if len(lines) > defaults.BASIC_AUTH_LINES:
        raise ValueError(f"it has more than {defaults.BASIC_AUTH_LINES} lines: use forward_auth for so many users")
    found: dict[bytes, None] = {}
    for number, line in enumerate(lines, 1):
        if not line.strip() or line.lstrip().startswith(b"#"):
            continue
        if problem := _line_problem(line):
            raise ValueError(f"line {number} {problem}")
        found[line] = None
        if len(found) > defaults.BASIC_AUTH_PASSWORDS:
            raise ValueError(
                f"it has more than {defaults.BASIC_AUTH_PASSWORDS} passwords: use forward_auth for so many users"
            )
    if not found:
        raise ValueError("it has no passwords: write one NAME:PASSWORD on each line")
    return list(found)


def has_short_password(pairs: Iterable[bytes]) -> bool:
    """Returns whether a result of `parse_passwords` has a password that is short enough to be guessed."""
    return any(len(pair.decode().partition(":")[2]) < SHORTEST_SAFE_PASSWORD for pair in pairs)


def _line_problem(line: bytes) -> str:
    if len(line) > defaults.BASIC_AUTH_LINE_BYTES:
        return f"is longer than {defaults.BASIC_AUTH_LINE_BYTES} bytes: shorten it"
    try:
        text = line.decode()
    except UnicodeDecodeError:
        return "is not UTF-8: save the file in that encoding"
    name, _, password = text.partition(":")
    if not name or not password:
        return "lacks a name or a password: write NAME:PASSWORD"
    if _CONTROL.search(text) or name != name.strip() or password != password.strip():
        return "has a control character, or a space around its name or password: remove it"
    if _HASH.match(password):
        return "has an htpasswd hash, which the proxy could only check after a reload: write the password itself"
    return ""
