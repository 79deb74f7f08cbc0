"""Merges the audit records of all managers. Needs no quorum."""

import asyncio

from orch_manager.audit.files import AuditFiles
from orch_manager.members.peers import Peers
from orch_manager.members.view import members_of
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.control_pb2 import AuditLogRequest, AuditLogResponse, AuditRecord
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import OrchError


class AuditReader:
    """The handler for `Control.AuditLog`.

    Args:
        store: provides the list of managers.
        files: this manager's records.
        node_id: this manager's node.
        peers: a client for the other managers, or None for a standalone manager.
    """

    def __init__(self, store: Store, files: AuditFiles, node_id: str, peers: Peers | None) -> None:
        self._store = store
        self._files = files
        self._node_id = node_id
        self._peers = peers

    async def page(self, request: AuditLogRequest) -> AuditLogResponse:
        """Returns the next page of audit records from all managers, oldest first.

        The request's cursors give the last sequence number that the client has from each manager. The response has the
        advanced cursors, and names the managers that did not answer.
        """
        response = AuditLogResponse(cursors=request.cursors)
        forwarded = AuditLogRequest(since_unix_ms=request.since_unix_ms, cursors=request.cursors, local_only=True)
        found = [(self._node_id, record) for record in await self._own_records(request)]

        async def ask(peers: Peers, node_id: str, address: str) -> None:
            try:
                reply = await peers.audit_log(address, forwarded)
            except OrchError:
                node = self._store.get(Node, node_id)
                response.missing_managers.append(node.description.hostname if node else node_id)
            else:
                found.extend((node_id, record) for record in reply.records)

        if self._peers is not None and not request.local_only:
            others = [view.member for view in members_of(self._store.datastore) if view.member.node_id != self._node_id]
            await asyncio.gather(*(ask(self._peers, other.node_id, other.address) for other in others))
        for node_id, record in sorted(found, key=lambda pair: pair[1].sequence)[: defaults.AUDIT_PAGE_RECORDS]:
            response.records.append(record)
            response.cursors[node_id] = record.sequence
        return response

    async def _own_records(self, request: AuditLogRequest) -> list[AuditRecord]:
        after = max(request.cursors.get(self._node_id, 0), request.since_unix_ms * 1000 - 1)
        until = self._files.last_sequence
        return await asyncio.to_thread(self._files.read, after, until) if after < until else []
