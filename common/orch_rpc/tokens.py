"""Join tokens, with which a new node and a cluster authenticate each other.

The format is `ORCHTKN-1-<root certificate digest>-<secret>`, both in base 36. The node uses the digest (SHA-256 of the
DER form, 50 digits) to verify the manager before it sends the token. The manager uses the secret (128 bits, 25 digits)
to verify the node. The cluster has one secret per role (SwarmKit: ca/config.go).
"""

import hmac
import re
import secrets
from dataclasses import dataclass
from typing import Final, override

from orch_rpc.errors import InvalidArgument

_PREFIX: Final = "ORCHTKN-1"
_ALPHABET: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
_DIGEST_DIGITS: Final = 50  # 256 bits
_SECRET_DIGITS: Final = 25  # 128 bits
_FORM: Final = re.compile(rf"{_PREFIX}-([0-9a-z]{{{_DIGEST_DIGITS}}})-([0-9a-z]{{{_SECRET_DIGITS}}})", re.ASCII)
_DIGEST_BITS: Final = 256


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A parsed join token. Its repr hides the secret."""

    #: SHA-256 of the root certificate, hexadecimal.
    root_digest: str
    #: The secret that authenticates the joining node and determines its role.
    secret: str

    @override
    def __repr__(self) -> str:
        return f"JoinToken(root_digest={self.root_digest!r}, secret=…)"

    def to_text(self) -> str:
        """Returns the token in the form that users copy."""
        return f"{_PREFIX}-{_to_base36(int(self.root_digest, 16), _DIGEST_DIGITS)}-{self.secret}"


def new_secret() -> str:
    """Generates the random 128-bit secret of a join token, in base 36."""
    return _to_base36(secrets.randbits(128), _SECRET_DIGITS)


def parse_token(text: str) -> JoinToken:
    """Parses a join token.

    Raises:
        InvalidArgument: the token is malformed. The message never includes the token.
    """
    match = _FORM.fullmatch(text.strip())
    digest = int(match.group(1), 36) if match else 0
    if match is None or digest.bit_length() > _DIGEST_BITS:
        raise InvalidArgument(
            "cannot use the join token",
            f"it does not have the form {_PREFIX}-…-… (it may have been truncated when copied)",
            "print it on a manager with orch cluster token worker, or orch cluster token manager",
        )
    return JoinToken(root_digest=f"{digest:064x}", secret=match.group(2))


def secrets_match(candidate: str, expected: str) -> bool:
    """Compares two secrets in constant time. An empty secret matches nothing."""
    return bool(expected) and hmac.compare_digest(candidate.encode(), expected.encode())


def _to_base36(number: int, digits: int) -> str:
    out = []
    for _ in range(digits):
        number, digit = divmod(number, 36)
        out.append(_ALPHABET[digit])
    return "".join(reversed(out))
