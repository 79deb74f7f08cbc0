"""Decides when the leader converts the state, and keeps old versions out of the managers afterwards."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Final

from orch_consensus.errors import EngineStopped, NotLeader
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade.conversions import convert
from orch_model.compatibility import SCHEMA_RELEASE, SCHEMA_VERSION, is_converted, old_managers, reads_schema
from orch_proto.objects_pb2 import Cluster, Node
from orch_rpc.errors import FailedPrecondition
from orch_support import loggers

_log = loggers.get("upgrade")
_RETRY_S: Final = 5.0


class Converter:
    """The leader's service that converts the state once every manager can read the new form.

    Args:
        store: the cluster state.
        node_id: this manager's node.
    """

    def __init__(self, store: Store, node_id: str) -> None:
        self._store = store
        self._node_id = node_id

    def awaited_managers(self, reader: StoreReader) -> list[Node]:
        """Returns the managers that hold up the conversion. This one does not, whatever its node last reported."""
        return [node for node in old_managers(reader.find(Node, manages=True)) if node.id != self._node_id]

    async def run(self) -> None:
        """Returns when the state is converted.

        Raises:
            NotLeader, EngineStopped: this manager is no longer the leader.
        """
        with closing(self._store.signal(Node, Cluster)) as signal:
            while not self._store.all(Cluster):  # it is still being created
                await signal.wait()
            while not is_converted(cluster_of(self._store)):
                if self.awaited_managers(self._store):
                    await signal.wait()
                    continue
                try:
                    if await self._store.update(self._convert, reason="upgrade", in_thread=True, starts_batch=True):
                        _log.info("upgrade.converted", schema_version=SCHEMA_VERSION)
                except (NotLeader, EngineStopped):
                    raise
                except Exception as error:  # The leader must go on healing, whatever the old state holds.
                    _log.exception("upgrade.conversion_failed", error)
                    await asyncio.sleep(_RETRY_S)

    def _convert(self, transaction: Transaction) -> bool:
        if self.awaited_managers(transaction):
            return False  # an old node was promoted while this write was queued
        convert(transaction)
        return is_converted(cluster_of(transaction))


def check_manager_version(reader: StoreReader, version: str, what: str) -> None:
    """Checks that a node with this version of orch may become a manager.

    Raises:
        FailedPrecondition: it could not read the state.
    """
    if is_converted(cluster_of(reader)) and not reads_schema(version):
        raise FailedPrecondition(
            what,
            f"a manager of this cluster needs orch {SCHEMA_RELEASE} or later, and it runs {version or 'an older one'}",
            "upgrade it first: `orch node upgrade` for a node of the cluster, or `orch node add` for a new host",
        )
