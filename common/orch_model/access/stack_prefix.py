"""Which names a stack prefix covers. Roles, quotas and image names share this rule."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from orch_model.volumes.anonymous import OWNER_LABEL, creator_key

_SEPARATORS: Final = ("-", "_", ".")


def prefix_covers(prefix: str, name: str) -> bool:
    """Returns whether a name starts with a prefix that ends at a word boundary.

    `shop` covers `shop`, `shop-test` and `shop_web`, but not `shopping` or `shop2`. The empty prefix covers all names.
    """
    if not name.startswith(prefix):
        return False
    return prefix in ("", name) or prefix.endswith(_SEPARATORS) or name[len(prefix)] in _SEPARATORS


def prefixes_overlap(first: str, second: str) -> bool:
    """Returns whether some name is covered by both prefixes."""
    return prefix_covers(first, second) or prefix_covers(second, first)


def first_word(name: str) -> str:
    """Returns the start of a name, which is the same for all names that a stack prefix covers."""
    return re.split("[-_.]", name, maxsplit=1)[0] or name[:1]


def covered_stacks(prefix: str) -> str:
    """Returns the patterns of the stack names that a prefix covers, for messages."""
    return f"{prefix}*" if prefix.endswith(_SEPARATORS) else f"{prefix}, {prefix}-* or {prefix}_*"


def is_surely_owned(prefix: str, name: str, stack: str) -> bool:
    """Returns whether an object is within a prefix, for callers that cannot look up the cluster's stacks.

    Args:
        prefix: the user's prefix. The empty prefix owns everything.
        name: the object's name.
        stack: the name of its stack, if it has one.
    """
    # Without a stack, "team_a_data" may belong to the stack "team" rather than to the prefix "team_a".
    return prefix_covers(prefix, name) and (prefix_covers(prefix, stack) if stack else "_" not in prefix)


def is_anonymous_within(prefix: str, volume: str, labels: Mapping[str, str]) -> bool:
    """Returns whether a volume is anonymous, and was created for a container or stack that a prefix covers."""
    return bool(creator_key(volume)) and prefix_covers(prefix, labels.get(OWNER_LABEL, ""))
