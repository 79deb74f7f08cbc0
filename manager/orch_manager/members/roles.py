"""Checks role changes against the current Raft membership."""

from orch_consensus.datastore import Datastore
from orch_manager.datastores import datastore_access
from orch_manager.members.view import MemberView, members_of
from orch_manager.state.task_states import should_be_manager
from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Node


class Roles:
    """Checks whether a node can be promoted or demoted without endangering the quorum, and gives advice about it."""

    def __init__(self, datastore: Datastore) -> None:
        self._datastore = datastore

    def member_of(self, node_id: str) -> MemberView | None:
        """Returns a node's Raft member, or None for a worker."""
        return next((member for member in members_of(self._datastore) if member.member.node_id == node_id), None)

    def removal_problem(self, reader: StoreReader, node_id: str) -> str:
        """Returns why a manager cannot be removed from the Raft group now, or an empty string if it can.

        Managers that are already being demoted count as removed.
        """
        member = self.member_of(node_id)
        if member is None:
            return ""
        remaining = [
            view.quorum_status
            for view in members_of(self._datastore)
            if view.member.node_id == node_id or should_be_manager(reader.get(Node, view.member.node_id))
        ]
        return self._datastore.quorum.removal_problem(remaining, member.member.raft_id)

    def advice(self, reader: StoreReader) -> list[str]:
        """Returns a warning if the desired number of managers is a poor size for a quorum, or else an empty list."""
        managers = sum(should_be_manager(node) for node in reader.find(Node, manages=True))
        warning = self._datastore.quorum.size_warning(managers)
        return [warning] if warning else []

    def certificate_advice(self, *, is_promoted: bool) -> list[str]:
        """Returns advice about the etcd client certificate of a node that has been promoted or demoted.

        The list is empty if the cluster uses no such certificates.
        """
        access = datastore_access(self._datastore)
        if access is None or not access.spec.cert_file:
            return []
        if not is_promoted:
            return ["a former manager has had the encryption key: delete its client certificate for etcd, or revoke it"]
        advice = (
            f"a new manager waits until it has a client certificate for etcd, at {access.spec.cert_file} and "
            f"{access.spec.key_file} unless it joined with other paths; orch node info on its host shows any problem"
        )
        return [advice]
