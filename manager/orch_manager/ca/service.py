"""Implements the CA service defined in ca.proto. Only the leader signs certificates for nodes and users."""

import re
import shlex
from pathlib import Path
from typing import Any, Final, override

from orch_manager.ca import roots, users
from orch_manager.ca.web_ui_sessions import WebUiSessionService, retain_sessions
from orch_manager.clock import Clock, IdSource
from orch_manager.errors import translate_errors
from orch_manager.members.view import members_of
from orch_manager.state.node_names import check_node_name
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import node_name
from orch_manager.state.volumes.copy_changes import pass_on
from orch_manager.store.schema import canonical_address
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade.checks import check_manager_version
from orch_model.access.certificate_roles import CertificateRole
from orch_model.nodes import manager_addresses
from orch_proto import ca_pb2 as ca
from orch_proto import defaults
from orch_proto.ca_pb2_grpc import CAServicer
from orch_proto.objects_pb2 import Cluster, Node, NodeState, User
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NodeRole
from orch_rpc.audit_wording import node_action
from orch_rpc.authorization import current_call
from orch_rpc.callers import Caller, UserRole
from orch_rpc.certificates import (
    Subject,
    digest,
    facts,
    first,
    is_issued_by,
    new_key,
    new_request,
    parse_all,
    request_matches_certificate,
)
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OrchError, Unauthenticated
from orch_rpc.tokens import parse_token, secrets_match
from orch_support import loggers

_log = loggers.get("ca")
type _Context = Any
_USER_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,62}", re.ASCII)
_PEM_END: Final = b"-----END CERTIFICATE-----"
_TOKEN_ADVICE: Final = "print the current token on a manager: orch cluster token worker, or orch cluster token manager"  # noqa: S105 -- not a secret
_USER_ROLES: Final = {
    ca.USER_ROLE_READ: CertificateRole.USER_READ,
    ca.USER_ROLE_DEPLOY: CertificateRole.USER_DEPLOY,
    ca.USER_ROLE_ADMIN: CertificateRole.USER_ADMIN,
}


class CAService(WebUiSessionService, CAServicer):
    """The servicer that issues certificates and join tokens. The interceptor has already authorised each call.

    Args:
        store: the cluster state.
        clock: the time source.
        ids: generates node IDs.
        run_dir: where orchd records the address of the web UI.
    """

    def __init__(self, store: Store, *, clock: Clock, ids: IdSource, run_dir: Path) -> None:
        super().__init__(store, clock, run_dir)
        self._ids = ids

    # ---- roots ---------------------------------------------------------------------------------------

    @override
    async def GetRootCertificate(
        self, request: ca.GetRootCertificateRequest, context: _Context
    ) -> ca.GetRootCertificateResponse:
        """Returns the trusted root certificate with the requested digest, or else the root that join tokens pin.

        The latter is the default for a request without a digest. An unknown digest raises `NotFound`.
        """
        del context
        bundle = roots.trusted_roots(self._cluster(self._store).root_ca)
        certificates = [first(text + _PEM_END) for text in bundle.split(_PEM_END) if text.strip()]
        for certificate in certificates:
            if not request.digest or digest(certificate) == request.digest:
                return ca.GetRootCertificateResponse(certificate_pem=certificate)
        raise NotFound(
            "cannot show the root certificate",
            "the cluster has none with this digest: the token is for another cluster, or predates the current root",
            _TOKEN_ADVICE,
        )

    @override
    async def RotateRoot(self, request: ca.RotateRootRequest, context: _Context) -> ca.RootStatusResponse:
        """Starts a root CA rotation."""
        del request, context

        def write(transaction: Transaction) -> None:
            cluster = transaction.edit(Cluster, self._cluster(transaction).id)
            rotation = roots.start_rotation(cluster.root_ca, cluster.id, self._clock.unix_ms())
            cluster.root_ca.rotation.CopyFrom(rotation)
            transaction.update(cluster)

        with translate_errors("cannot rotate the root certificate"):
            await self._store.update(write, reason="rotate the root certificate")
        _log.info("ca.rotation_started")
        return self._root_status()

    @override
    async def RootStatus(self, request: ca.RootStatusRequest, context: _Context) -> ca.RootStatusResponse:
        """Returns the progress of root CA rotation."""
        del request, context
        return self._root_status()

    def _root_status(self) -> ca.RootStatusResponse:
        root_ca = self._cluster(self._store).root_ca
        desired = roots.certificate_target(root_ca)
        nodes = self._store.all(Node)
        waiting = sorted(name_of(node) or node.id for node in nodes if not desired.is_met_by(node))
        authority = roots.signing_authority(root_ca)
        ends = min(item.not_valid_after_utc for item in parse_all(authority.certificate_pem))
        return ca.RootStatusResponse(
            phase=roots.phase_of(root_ca),
            roots_pem=roots.trusted_roots(root_ca),
            digest=digest(root_ca.certificate_pem),
            nodes=len(nodes),
            nodes_done=len(nodes) - len(waiting),
            nodes_waiting=waiting,
            started_at_unix_ms=root_ca.rotation.started_at_unix_ms,
            not_after_unix_ms=int(ends.timestamp()) * 1000,
        )

    @staticmethod
    def _cluster(reader: StoreReader) -> Cluster:
        for cluster in reader.all(Cluster):
            return cluster
        raise FailedPrecondition("cannot serve the request", "there is no cluster yet", "try again in a moment")

    # ---- tokens --------------------------------------------------------------------------------------

    @override
    async def JoinTokens(self, request: ca.JoinTokensRequest, context: _Context) -> ca.JoinTokensResponse:
        """Returns the join tokens, rotating them first if requested."""
        del context

        def write(transaction: Transaction) -> None:
            cluster = transaction.edit(Cluster, self._cluster(transaction).id)
            roots.rotate_tokens(cluster.root_ca, worker=request.rotate_worker, manager=request.rotate_manager)
            transaction.update(cluster)

        if request.rotate_worker or request.rotate_manager:
            with translate_errors("cannot rotate the join token"):
                await self._store.update(write, reason="rotate join tokens")
        root_ca = self._cluster(self._store).root_ca
        roots.signing_authority(root_ca)  # This is called only to raise an error if the cluster has no CA.
        return ca.JoinTokensResponse(
            worker=roots.token_text(root_ca, root_ca.join_tokens.worker),
            manager=roots.token_text(root_ca, root_ca.join_tokens.manager),
            manager_addresses=manager_addresses(self._store.find(Node, manages=True)),
        )

    def _role_of_token(self, cluster: Cluster, text: str) -> NodeRole.ValueType:
        """Returns the role that a join token grants.

        Raises:
            Unauthenticated: the token is not valid.
        """
        what = "cannot let the node join"
        try:
            token = parse_token(text)
        except InvalidArgument as error:
            raise Unauthenticated(what, error.why, error.advice) from error
        retained = cluster.root_ca.join_tokens
        # Always compare both, so that timing reveals nothing.
        is_worker = secrets_match(token.secret, retained.worker)
        is_manager = secrets_match(token.secret, retained.manager)
        if not is_worker and not is_manager:
            reason = "its token is not valid: it was rotated since it was printed, or is for another cluster"
            raise Unauthenticated(what, reason, _TOKEN_ADVICE)
        return NodeRole.NODE_ROLE_MANAGER if is_manager else NodeRole.NODE_ROLE_WORKER

    # ---- nodes ---------------------------------------------------------------------------------------

    @override
    async def PrepareJoin(self, request: ca.PrepareJoinRequest, context: _Context) -> ca.PrepareJoinResponse:
        """Tells a host with a valid join token the managers' addresses, and from where its call has arrived."""
        del context
        self._role_of_token(self._cluster(self._store), request.token)
        nodes = self._store.find(Node, manages=True)
        data_paths = {node.manager.address: node.description.data_path_address for node in nodes}
        return ca.PrepareJoinResponse(
            managers=[
                ca.ManagerAddresses(advertise_address=address, data_path_address=data_paths[address])
                for address in manager_addresses(nodes)
            ],
            caller_address=_ip_address_of(current_call().caller),
        )

    @override
    async def IssueNodeCertificate(
        self, request: ca.IssueNodeCertificateRequest, context: _Context
    ) -> ca.IssueNodeCertificateResponse:
        """Issues a certificate to a node that joins or rejoins with a token, or renews the calling node's certificate.

        A request without a token is a renewal.
        """
        del context
        call = current_call()

        def write(transaction: Transaction) -> Node:
            cluster = self._cluster(transaction)
            if request.token:
                node = self._joining_node(transaction, cluster, request)
                _record_addresses(node, call.caller, request)
            else:
                node = self._renewing_node(transaction, call.caller)
            node.certificate.CopyFrom(roots.issue_to_node(cluster, node, request.csr_pem, self._clock.unix_ms()))
            if transaction.get(Node, node.id) is None:
                transaction.create(node)
            else:
                transaction.update(node)
            return node

        with translate_errors("cannot issue a certificate"):
            node = await self._store.update(write, reason="issue a node's certificate")
        cluster = self._cluster(self._store)
        call.action = node_action("join {} with a token" if request.token else "renew the certificate of {}", node)
        return ca.IssueNodeCertificateResponse(
            node_id=node.id,
            role=node.certificate.role,
            certificate_pem=node.certificate.certificate_pem,
            roots_pem=roots.trusted_roots(cluster.root_ca),
            cluster_id=cluster.id,
            not_after_unix_ms=node.certificate.not_after_unix_ms,
            manager_addresses=manager_addresses(self._store.find(Node, manages=True)),
        )

    def _joining_node(
        self, transaction: Transaction, cluster: Cluster, request: ca.IssueNodeCertificateRequest
    ) -> Node:
        """Returns the Node object for a host that joins with a token: its existing node, or else a new one."""
        role = self._role_of_token(cluster, request.token)
        known = self._known_node(transaction, cluster, request)
        if known is not None and not known.awaits_rejoin:
            return transaction.edit(Node, known.id)
        if role == NodeRole.NODE_ROLE_MANAGER:
            check_manager_version(request.version, "cannot let the node join as a manager")
        node = Node(id=self._ids.new(), role=role)
        if request.hostname:
            _replace_namesake(transaction, node, request.hostname)
            check_node_name(transaction, node.id, request.hostname, "cannot let the node join")
        node.spec.desired_role = role
        node.spec.annotations.name = request.hostname
        node.spec.availability = request.availability or node.spec.availability or NODE_AVAILABILITY_ACTIVE
        node.description.hostname = request.hostname
        node.status.state = NodeState.NODE_STATE_UNKNOWN
        node.status.message = "has not connected yet"
        return node

    @staticmethod
    def _known_node(transaction: Transaction, cluster: Cluster, request: ca.IssueNodeCertificateRequest) -> Node | None:
        """Returns the existing Node object of a joining host, or None if the host is new to the cluster.

        The host is recognised if it retries the same certificate request, or proves that it owns the key of an earlier
        certificate.

        Raises:
            FailedPrecondition: a manager that was restored from the host's backup has taken over its identity.
        """
        if retried := transaction.find(Node, csr=request.csr_pem):
            return retried[0]
        if not request.previous_certificate_pem:
            return None
        try:
            subject = facts(request.previous_certificate_pem).subject
            ours = is_issued_by(request.previous_certificate_pem, [roots.trusted_roots(cluster.root_ca)])
            proven = request_matches_certificate(request.csr_pem, request.previous_certificate_pem)
        except OrchError:
            return None
        if not proven or not subject.role.is_node or subject.cluster_id != cluster.id:
            return None
        node_before = transaction.get(Node, subject.name)
        # The root may have been rotated while the node was offline, so also accept its stored certificate.
        if node_before is None or _is_latest_certificate(node_before, request.previous_certificate_pem):
            return node_before
        if ours and node_before.HasField("manager"):
            raise FailedPrecondition(
                "cannot let the node join",
                "the manager that was restored from its backup has taken its place",
                "run orch cluster leave --force, which stops its tasks, and join again as a new node",
            )
        return node_before if ours else None

    @staticmethod
    def _renewing_node(transaction: Transaction, caller: Caller) -> Node:
        """Returns an editable copy of the calling node's Node object, for a certificate renewal.

        Raises:
            Unauthenticated: the caller is not a node, or has been removed from the cluster.
        """
        what = "cannot renew a certificate"
        if not caller.is_node:
            raise Unauthenticated(what, f"{caller} presented neither a node certificate nor a token", _TOKEN_ADVICE)
        if transaction.get(Node, caller.id) is None:
            raise Unauthenticated(what, f"node {caller.id} was removed from the cluster", "join it again with a token")
        return transaction.edit(Node, caller.id)

    @override
    async def IssueServerCertificate(
        self, request: ca.IssueServerCertificateRequest, context: _Context
    ) -> ca.IssueServerCertificateResponse:
        """Issues a key and an HTTPS certificate for this node's gateway."""
        del context
        root_ca, key = self._cluster(self._store).root_ca, new_key()
        issued = roots.signing_authority(root_ca).issue_server(
            new_request(key),
            request.names,
            lifetime_ms=defaults.WEB_UI_CERTIFICATE_MS if request.for_browsers else defaults.GATEWAY_CERTIFICATE_MS,
            now_unix_ms=self._clock.unix_ms(),
        )
        return ca.IssueServerCertificateResponse(
            certificate_pem=issued, key_pem=key, roots_pem=roots.trusted_roots(root_ca)
        )

    # ---- users ---------------------------------------------------------------------------------------

    @override
    async def IssueUserCertificate(
        self, request: ca.IssueUserCertificateRequest, context: _Context
    ) -> ca.IssueUserCertificateResponse:
        """Issues a client certificate for a user, and adds the user to the cluster if the name is new."""
        del context
        what = f"cannot issue a certificate for user {request.user!r}"
        if not _USER_NAME.fullmatch(request.user):
            raise InvalidArgument(what, "the name must have 1 to 63 valid characters", "use a-z, 0-9, _ . @ -")
        role = _USER_ROLES.get(request.role)
        if role is None:
            raise InvalidArgument(what, "it needs a role", "pass --role admin, deploy or read")
        if request.team and role is not CertificateRole.USER_DEPLOY:
            raise InvalidArgument(
                what, "only a user with the role deploy belongs to a team", "leave out --team, or use --role deploy"
            )
        if not request.team and role is CertificateRole.USER_DEPLOY:
            raise InvalidArgument(
                what,
                "a user with the role deploy must belong to a team",
                "add --team TEAM, or use --role read or --role admin",
            )
        lifetime_ms = request.lifetime_ms or defaults.USER_CERTIFICATE_LIFETIME_MS
        caller = current_call().caller

        def write(transaction: Transaction) -> ca.IssueUserCertificateResponse:
            cluster = transaction.edit(Cluster, self._cluster(transaction).id)
            serials = (each.serial for user in cluster.users for each in user.certificates)
            # The caller was removed after this call had been authorised.
            if caller.serial and caller.serial not in serials:
                raise Unauthenticated(what, f"{caller} has just been removed")
            if request.team and request.team not in cluster.teams:
                advice = f"create it: orch team create {shlex.quote(request.team)}"
                raise NotFound(what, f"there is no team {request.team}", advice)
            issued = roots.signing_authority(cluster.root_ca).issue(
                request.csr_pem,
                Subject(request.user, role, cluster.id, request.team),
                lifetime_ms=lifetime_ms,
                now_unix_ms=self._clock.unix_ms(),
            )
            details = facts(issued)
            warnings = users.add_certificate(cluster, details, caller.id or caller.kind, lifetime_ms)
            transaction.update(cluster)
            return ca.IssueUserCertificateResponse(
                certificate_pem=issued,
                root_pem=roots.trusted_roots(cluster.root_ca),
                not_after_unix_ms=details.not_after_unix_ms,
                warnings=warnings,
            )

        with translate_errors(what):
            return await self._store.update(write, reason="issue a user's certificate")

    @override
    async def ListUsers(self, request: ca.ListUsersRequest, context: _Context) -> ca.ListUsersResponse:
        """Returns the users who have a valid certificate."""
        del request, context
        return ca.ListUsersResponse(users=sorted(self._cluster(self._store).users, key=lambda user: user.name))

    @override
    async def RemoveUser(self, request: ca.RemoveUserRequest, context: _Context) -> ca.RemoveUserResponse:
        """Removes a user, which revokes all of the user's certificates and ends the user's web UI sessions."""
        del context

        def write(transaction: Transaction) -> User:
            cluster = transaction.edit(Cluster, self._cluster(transaction).id)
            # Users who came through the Unix socket have web UI sessions but no certificates.
            is_local = any(each.user == request.user and not each.serial for each in cluster.web_ui_sessions)
            if is_local:
                retain_sessions(cluster, lambda each: each.user != request.user)
                user = User()
            else:
                user = users.remove_user(cluster, request.user)
            transaction.update(cluster)
            return user

        with translate_errors(f"cannot remove user {request.user}"):
            user = await self._store.update(write, reason="remove a user")
        warning = (
            f"{user.name} was an admin, and may have added users or kept the join tokens and the CA key; "
            "if you no longer trust them, rotate the root CA: orch cluster ca --rotate"
        )
        warnings = [warning] if user.role == UserRole.ADMIN else []
        lost = (view.member.node_id for view in members_of(self._store.datastore) if not view.reachable)
        if names := ", ".join(node_name(self._store, node_id) for node_id in lost):
            warnings.append(f"managers that cannot be reached accept {request.user} until they reconnect: {names}")
        return ca.RemoveUserResponse(warnings=warnings)


def _replace_namesake(transaction: Transaction, node: Node, hostname: str) -> None:
    """Replaces the old node with the same host name by a joining node, if the old node awaits a rejoin.

    An administrator has kept such a node so that the new node inherits its spec and its volumes. The old Node object is
    deleted.
    """
    for old in transaction.find(Node, hostname=hostname):
        if old.awaits_rejoin:
            node.spec.CopyFrom(old.spec)
            pass_on(transaction, old.id, node.id)
            transaction.delete(Node, old.id)


def _is_latest_certificate(node: Node, certificate_pem: bytes) -> bool:
    """Returns whether a certificate is the latest one issued to the node."""
    latest_pem = node.certificate.certificate_pem
    return bool(latest_pem) and digest(latest_pem) == digest(certificate_pem)


def _ip_address_of(caller: Caller) -> str:
    """Returns the IP address from which a call has arrived, or "" if that is a loopback address or a Unix socket."""
    return canonical_address(caller.address.rpartition(":")[0].strip("[]"))


def _record_addresses(node: Node, caller: Caller, request: ca.IssueNodeCertificateRequest) -> None:
    """Stores the addresses of a joining host, so that the managers' firewalls admit its first connection."""
    node.status.address = _ip_address_of(caller) or node.status.address
    node.description.source_addresses[:] = request.source_addresses
