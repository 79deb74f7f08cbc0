"""The constrained types of the fields in control socket requests and in the journal of desired state.

msgspec enforces the constraints, such as lengths and patterns, when it reads a value.
"""

from __future__ import annotations

import re
from typing import Annotated

import msgspec
from msgspec import Meta

from orch_network import limits
from orch_network.errors import InvalidRequest

# IDs become file names, so they must not start with a dot or a dash.
_ID = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}"
_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?\Z")

Text = Annotated[str, Meta(max_length=4096)]
Id = Annotated[str, Meta(pattern=rf"\A{_ID}\Z")]
IdOrEmpty = Annotated[str, Meta(pattern=rf"\A({_ID})?\Z")]
PortNumber = Annotated[int, Meta(ge=1, le=65535)]
UserId = Annotated[int, Meta(ge=0, le=limits.MAX_USER_ID)]
Version = Annotated[int, Meta(ge=0, le=limits.MAX_VERSION)]
#: The version of the PROXY protocol, or 0 for none.
ProxyVersion = Annotated[int, Meta(ge=0, le=2)]


class Value(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of the protocol's values: an immutable struct that rejects unknown keys when read from JSON."""


def read[T](value: object, kind: type[T], where: str) -> T:
    """Validates decoded JSON, and converts it to the type ``kind``.

    Raises:
        InvalidRequest: The value does not fit the type. The message starts with ``where`` and names the field.
    """
    try:
        return msgspec.convert(value, kind)
    except (msgspec.ValidationError, UnicodeError) as failure:  # JSON can contain an unpaired surrogate
        raise InvalidRequest(f"{where}: {failure}") from failure


def is_name(value: str) -> bool:
    """Returns whether a string is a DNS name: at most 253 characters, in labels of at most 63.

    Underscores are allowed because stack names contain them.
    """
    return bool(_NAME.match(value)) and all(0 < len(part) < 64 for part in value.split("."))
