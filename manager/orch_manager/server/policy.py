"""Implements the lookups that the authorisation interceptor needs, such as revocation checks, on a manager's store."""

from collections.abc import Callable
from typing import Any, override

from orch_manager.authorization.lookup import find_for_audit
from orch_manager.authorization.ownership import resolve_team
from orch_manager.authorization.scope import TeamScope
from orch_manager.ca.revocation import CertificateCheck, DemotedManagers, RemovedNodes
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.authorization import ServerPolicy
from orch_rpc.callers import Caller


class ManagerPolicy(ServerPolicy):
    """The manager's `ServerPolicy`, which checks callers' certificates and team scopes against the cluster state."""

    def __init__(self, store: Store, certificates: CertificateCheck, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self._store = store
        self._certificates = certificates
        self._removed = RemovedNodes(store)
        self._demoted = DemotedManagers(store)
        self._scope = TeamScope(store)

    @override
    def is_removed(self, node_id: str) -> bool:
        return self._removed(node_id)

    @override
    def is_demoted(self, node_id: str) -> bool:
        return self._demoted(node_id)

    @override
    def check_certificate(self, caller: Caller) -> None:
        self._certificates.check(caller)

    @override
    async def admit_certificate(self, caller: Caller) -> None:
        await self._certificates.admit(caller)

    @override
    def resolve_team(self, caller: Caller) -> str:
        return resolve_team(self._store, caller)

    @override
    def check_scope(self, caller: Caller, method: str, request: Any) -> None:
        self._scope(caller, method, request)

    @override
    def find(self, kind: ObjectKind.ValueType, reference: str) -> Any:
        return find_for_audit(self._store, kind, reference)

    @override
    async def run_lookups(self, function: Callable[[], None]) -> None:
        # A lookup by name may read every service and task, which is too slow for the event loop.
        await in_thread(self._store, function)
