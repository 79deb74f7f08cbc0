"""A three-way merge of specs that preserves the fields that were not visible to the client.

Docker's clients update a service by sending its whole spec, in a format that lacks many of orch's fields. Storing that
would erase them. So the request is compared with what the client could have read, and only the difference is applied.
"""

from __future__ import annotations

from collections.abc import MutableMapping, MutableSequence
from typing import Any, Final

from google.protobuf.message import Message

#: The sets of fields that identify an item, for lists whose order has no meaning. Docker's clients sort these lists.
_IDENTITIES: Final[dict[str, list[tuple[str, ...]]]] = {
    "mounts": [("type", "source", "target")],
    "networks": [("target",)],
    # A port that lost its address, which the client cannot see, would be published on all of them.
    "ports": [("protocol", "target_port"), ("protocol", "published_port")],
    "secrets": [("secret_name",)],
    "configs": [("config_name",)],
    "ulimits": [("name",)],
    "generic": [("kind",)],
    "platforms": [("os", "architecture")],
}


def apply_changes(stored: Any, seen: Any, sent: Any) -> None:
    """Edits `stored` wherever `sent` differs from `seen`.

    Args:
        stored: the complete message.
        seen: what remains of `stored` after a round trip through Docker's format. Lists of messages stay in order.
        sent: the message that the client sent.
    """
    for field in stored.DESCRIPTOR.fields:
        name = field.name
        target, old, new = getattr(stored, name), getattr(seen, name), getattr(sent, name)
        is_removed = field.has_presence and seen.HasField(name) and not sent.HasField(name)
        is_added = field.has_presence and sent.HasField(name) and not seen.HasField(name)
        if isinstance(target, Message):
            if old != new:
                apply_changes(target, old, new)
                if is_removed and not target.ByteSize():  # otherwise it has fields that the client cannot see
                    stored.ClearField(name)
        elif is_removed:
            stored.ClearField(name)
        elif old == new and not is_added:  # an optional field that is set to 0 reads like an absent one
            continue
        elif isinstance(target, MutableMapping):
            target.clear()
            target.update(new)
        elif isinstance(target, MutableSequence):
            items = _merged_items(target, old, new, _IDENTITIES[name]) if name in _IDENTITIES else new
            stored.ClearField(name)
            getattr(stored, name).extend(items)
        else:
            setattr(stored, name, new)


def _merged_items(stored: Any, seen: Any, sent: Any, identities: list[tuple[str, ...]]) -> list[Any]:
    """Matches items by equality, then by each identity. Existing items keep their order; new ones are appended."""
    merged = {}
    unpaired = list(sent)
    for names in ((), *identities):
        candidates: dict[object, list[int]] = {}
        for index in reversed(range(len(seen))):  # so that pop() takes the earliest
            if index not in merged:
                candidates.setdefault(_key(seen[index], names), []).append(index)
        items = unpaired
        unpaired = []
        for item in items:
            if indexes := candidates.get(_key(item, names)):
                index = indexes.pop()
                merged[index] = stored[index]
                apply_changes(stored[index], seen[index], item)
            else:
                unpaired.append(item)
    return [merged[index] for index in sorted(merged)] + unpaired


def _key(item: Message, names: tuple[str, ...]) -> object:
    if not names:
        return item.SerializeToString(deterministic=True)
    return tuple(getattr(item, name) for name in names)
