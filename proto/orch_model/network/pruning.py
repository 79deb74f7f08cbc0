"""Selects the networks that ``network prune`` removes, for the command line and the Docker API."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from orch_proto.objects_pb2 import Network, Service


@dataclass(frozen=True, slots=True)
class PruneSelection:
    """The filters of a prune. Labels are ``NAME`` or ``NAME=VALUE``."""

    #: A network must have all of these.
    labels: Sequence[str]
    #: A network must have none of these.
    excluded_labels: Sequence[str]
    #: A network must be older than all of these.
    until_unix_ms: Sequence[int]

    def matches(self, network: Network) -> bool:
        """Returns whether a network passes the filters."""
        labels = network.spec.annotations.labels
        present = {*labels, *map("=".join, labels.items())}
        is_old = all(network.meta.created_at_unix_ms < limit_ms for limit_ms in self.until_unix_ms)
        return is_old and present.issuperset(self.labels) and present.isdisjoint(self.excluded_labels)


def unused_networks(networks: Iterable[Network], services: Iterable[Service]) -> list[Network]:
    """Returns the networks that no service needs. The manager still protects those that tasks are attached to."""
    used = {item.target for service in services if not service.pending_delete for item in service.spec.task.networks}
    return [network for network in networks if network.id not in used and not network.pending_delete]
