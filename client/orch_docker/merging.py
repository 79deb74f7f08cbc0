"""A three-way merge that applies a Docker client's update to a spec, preserving the fields that the client cannot see.

Docker's clients update a service by sending its whole spec, in a format that lacks many of orch's fields. Storing the
request as it is would erase those fields. The request is therefore compared with the spec as the client could have read
it, and only the differences are applied.
"""

from collections.abc import MutableMapping, MutableSequence
from typing import Any, Final

from google.protobuf.message import Message

#: For each list whose order has no meaning, the sets of fields that identify an item, in the order in which they are
#: tried. Items cannot be matched by position, because Docker's clients sort these lists.
_IDENTITIES: Final[dict[str, list[tuple[str, ...]]]] = {
    "mounts": [("type", "source", "target")],
    "networks": [("target",)],
    # Match ports by either number. The client cannot see a port's host address, so an unmatched port would lose that
    # address and be published on all addresses.
    "ports": [("protocol", "target_port"), ("protocol", "published_port")],
    "secrets": [("secret_name",)],
    "configs": [("config_name",)],
    "ulimits": [("name",)],
    "generic": [("kind",)],
    "platforms": [("os", "architecture")],
}


def apply_changes(stored: Any, seen: Any, sent: Any) -> None:
    """Applies a client's changes, the differences between `seen` and `sent`, to a stored protobuf message.

    Fields that are equal in `seen` and `sent` keep their stored values, including those that the client cannot see.

    Args:
        stored: the complete message, which is modified in place.
        seen: what remains of `stored` after a round trip through Docker's format. Its lists of messages must be in the
            same order as those of `stored`.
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
                # A removed message is kept if it still has fields that the client cannot see.
                if is_removed and not target.ByteSize():
                    stored.ClearField(name)
        elif is_removed:
            stored.ClearField(name)
        # `is_added` is needed because an optional field that is set to 0 compares equal to an absent one.
        elif old == new and not is_added:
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
    """Returns the three-way merge of a list of messages whose order has no meaning, such as a service's mounts.

    Each item in `sent` is paired with an item in `seen`, first by equality and then by each set of fields in
    `identities`. Its changes are applied to the corresponding item in `stored`. Paired items keep their order, new
    items are appended, and stored items that were not paired are dropped.
    """
    merged = {}
    unpaired = list(sent)
    for names in ((), *identities):
        candidates: dict[object, list[int]] = {}
        for index in reversed(range(len(seen))):  # Reversed, so that pop() takes the earliest index.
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
