"""A TLS server with the authorisation interceptor and stub services."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from orch_rpc import servers
from orch_rpc.audit import AuditEntry
from orch_rpc.authorization import Authorization, ServerPolicy
from orch_rpc.caller_categories import Callers
from orch_rpc.callers import Caller
from orch_rpc.certificates import CertificateRole
from orch_rpc.channels import unix_channel
from orch_rpc.errors import OrchError, PermissionDenied, rpc_errors
from orch_rpc.identity import Identity, IdentitySource
from orch_rpc.tls import manager_channel
from support.rpc import contract
from support.rpc.servers import TestCluster, serving, store_with


class AuthorizationHarness(ServerPolicy):
    """A server with stubs for all services, and callers of every kind."""

    def __init__(self, directory: Path) -> None:
        self.cluster = TestCluster()
        self.entries: list[AuditEntry] = []
        self.cluster_id = "cluster1"
        self.removed: set[str] = set()
        self.demoted: set[str] = set()
        self.scoped: list[tuple[str, str]] = []
        self.source = IdentitySource(store_with(directory / "state", self.cluster.manager("manager1")))
        self.socket = directory / "manager.sock"
        self.address = ""
        self.channels: dict[Callers | Identity, Any] = {}
        self.identities: dict[Callers, Identity] = {
            Callers.MANAGER: self.cluster.manager("manager2"),
            Callers.WORKER: self.cluster.worker("worker1"),
            Callers.READ: self.cluster.user("rita", CertificateRole.USER_READ),
            Callers.DEPLOY: self.cluster.user("dave", CertificateRole.USER_DEPLOY, team="shop"),
            Callers.ADMIN: self.cluster.user("anna", CertificateRole.USER_ADMIN),
        }

    def check_scope(self, caller: Caller, method: str, request: Any) -> None:
        self.scoped.append((method, caller.team))
        if method == "Control/RemoveStack" and request.name and not request.name.startswith(caller.team):
            raise PermissionDenied("cannot remove it", "it is out of scope")

    def is_removed(self, node_id: str) -> bool:
        return node_id in self.removed

    def is_demoted(self, node_id: str) -> bool:
        return node_id in self.demoted

    def audit(self, entry: AuditEntry) -> None:
        self.entries.append(entry)

    async def status_of(self, who: Callers | Identity, path: str, request: Any = None, metadata: Any = ()) -> str:
        """Makes a call and returns the name of its status code."""
        try:
            await self.call(who, path, request, metadata)
        except OrchError as error:
            return error.code.name
        return "OK"

    async def call(self, who: Callers | Identity, path: str, request: Any = None, metadata: Any = ()) -> None:
        with rpc_errors("call"):
            await contract.call(self.channel(who), path, request, metadata)

    def channel(self, who: Callers | Identity) -> Any:
        """Returns the caller's channel, which stays open until the test ends."""
        if who not in self.channels:
            identity = who if isinstance(who, Identity) else self.identities.get(who)
            self.channels[who] = manager_channel(self.address, identity) if identity else unix_channel(self.socket)
        return self.channels[who]


def with_harness(directory: Path, scenario: Callable[[AuthorizationHarness], Awaitable[None]]) -> None:
    async def run() -> None:
        harness = AuthorizationHarness(directory)
        authorization = [Authorization(harness)]
        local = servers.new_server(interceptors=authorization)
        local.add_generic_rpc_handlers((contract.StubHandler(),))
        await servers.start_on_unix_socket(local, harness.socket)
        async with serving(
            harness.source,
            lambda server: server.add_generic_rpc_handlers((contract.StubHandler(),)),
            interceptors=authorization,
        ) as harness.address:
            try:
                await scenario(harness)
            finally:
                for channel in harness.channels.values():
                    await channel.close()
                await servers.stop(local, grace_s=0)

    asyncio.run(run())
