"""Selects the images and volumes that a prune may remove."""

from collections.abc import Mapping
from functools import partial

from orch_proto.node_pb2 import PruneFilter


def has_label(labels: Mapping[str, str], condition: str) -> bool:
    """Returns whether the labels satisfy ``NAME`` or ``NAME=VALUE``."""
    name, equals, value = condition.partition("=")
    return name in labels and (not equals or labels[name] == value)


def is_selected(conditions: PruneFilter, labels: Mapping[str, str], created_at_unix_ms: int) -> bool:
    """Returns whether an image or volume passes a prune filter.

    It must have every required label, have no excluded label, and be older than the filter's cut-off time.
    """
    has = partial(has_label, labels)
    if conditions.HasField("until_unix_ms") and created_at_unix_ms >= conditions.until_unix_ms:
        return False
    return all(map(has, conditions.labels)) and not any(map(has, conditions.excluded_labels))
