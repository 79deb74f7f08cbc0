"""The `client.cluster` handle, for operations that concern the whole cluster."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing, suppress
from typing import Any, BinaryIO, Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection, closing_call
from orch._connection.notices import Notice
from orch._connection.reconnect import resuming, retrying
from orch._datastore import ExternalDatastore
from orch._objects import WriteResult, as_filters, repeat_if_out_of_date
from orch._status import explain_reference, read_snapshot, with_autoscaling
from orch._watched_copy import WatchedCopy
from orch_model.status.explanation import Explanation
from orch_model.status.problem import ClusterProblem
from orch_model.status.snapshot import Snapshot
from orch_proto import ca_pb2 as ca
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, User
from orch_proto.specs_pb2 import ClusterSpec
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, ObjectKind
from orch_rpc.backups import write_part
from orch_rpc.callers import UserRole
from orch_rpc.errors import OutcomeUnknown, Unauthenticated, Unavailable, rpc_errors
from orch_support.clock import now_unix_ms

_POLL_S: Final = 0.5
_BACKUP_TIMEOUT_S: Final = 180.0


class ClusterHandle:
    """Manages the cluster as a whole: its settings, status, certificates, users, events and state backups.

    Only administrators may make changes, or read tokens, keys, backups and the audit log. Other users get
    `PermissionDenied`.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    # ---- settings --------------------------------------------------------------------------------

    async def info(
        self, *, all_managers: bool = False, timeout_s: float = CALL_TIMEOUT_S
    ) -> control.ClusterInfoResponse:
        """Returns an overview of the cluster: its settings, datastore, managers, quota usage and object counts.

        If the cluster uses etcd, administrators also get the field ``datastore``, with etcd's health as seen by the
        manager that answers.

        Args:
            all_managers: also add the etcd problems that the other managers have found to ``datastore.findings``.
            timeout_s: the timeout in seconds.
        """
        request = control.ClusterInfoRequest(all_managers=all_managers)
        with rpc_errors("read the cluster state"):
            return await self._connection.control.ClusterInfo(request, timeout=timeout_s)

    async def get(self, *, stale: bool = False, timeout_s: float = CALL_TIMEOUT_S) -> Cluster:
        """Returns the stored `Cluster` object, whose ``spec`` contains the cluster's settings.

        Args:
            stale: accept the connected manager's own copy, which may be out of date, without asking the leader.
            timeout_s: how long to wait for the answer, in seconds.
        """
        request = control.GetRequest(kind=OBJECT_KIND_CLUSTER, stale=stale)
        with rpc_errors("read the cluster"):
            return (await self._connection.control.Get(request, timeout=timeout_s)).object.cluster

    async def update(self, cluster: Cluster, spec: ClusterSpec) -> WriteResult[Cluster]:
        """Replaces the cluster's settings with `spec`, and returns the updated cluster with any warnings.

        Raises:
            OutOfDate: the cluster has changed since `cluster` was read. Use `edit` to retry automatically.
        """
        request = control.UpdateRequest(
            kind=OBJECT_KIND_CLUSTER,
            id=cluster.id,
            version_index=cluster.meta.version_index,
            spec=control.Spec(cluster=spec),
        )
        with rpc_errors("update the cluster"):
            response = await self._connection.control.Update(request)
        return WriteResult(response.object.cluster, tuple(response.warnings))

    async def edit(self, edit: Callable[[ClusterSpec], None]) -> WriteResult[Cluster]:
        """Reads the cluster's settings, calls `edit` to modify them in place, and stores the result.

        If another client changes the cluster in between, `edit` is called again with the new settings.
        """

        async def attempt() -> WriteResult[Cluster]:
            cluster = await self.get()
            edit(cluster.spec)
            return await self.update(cluster, cluster.spec)

        return await repeat_if_out_of_date(attempt)

    # ---- status ----------------------------------------------------------------------------------

    async def snapshot(self) -> Snapshot:
        """Returns a `Snapshot` of the cluster's current state, limited to what the user may see.

        If there is no leader, the snapshot is read from the connected manager's own copy, which may be out of date.
        """
        info = await self.info()
        if not info.no_leader_for_ms:
            with suppress(Unavailable):  # the leader may have lost its quorum without knowing it yet
                return await read_snapshot(self._connection, info, self._past_events)
            info = await self.info()
        return await read_snapshot(self._connection.allowing_stale(), info, self._past_events)

    async def status(self, stack: str = "") -> list[ClusterProblem]:
        """Returns the cluster's current problems, most severe first. This works even without a leader.

        Args:
            stack: return only the problems of this stack, their causes, and the problem of a missing leader.

        Raises:
            NotFound: there is no such stack.
        """
        return [ClusterProblem.from_message(each) for each in (await self.status_report(stack)).problems]

    async def status_report(self, stack: str = "") -> control.ClusterStatusResponse:
        """Returns the manager's whole answer to `status`, with its notes and the canaries that await promotion."""
        with rpc_errors("read the status"):
            return await self._connection.control.ClusterStatus(control.ClusterStatusRequest(stack=stack))

    async def explain(self, reference: str, *, kind: str = "") -> Explanation:
        """Explains how a service, task, node or stack got into its current state, and what it is waiting for.

        Args:
            reference: the object's name or ID. An object that no longer exists is explained from stored events.
            kind: ``service``, ``task``, ``node`` or ``stack``, if the name alone is ambiguous.

        Raises:
            NotFound: neither an object nor an event matches.
            InvalidArgument: several objects match.
        """
        snapshot, problems = await self.snapshot(), await self.status()
        return await explain_reference(
            self._connection, self._past_events, snapshot, reference, kind, problems=problems
        )

    async def with_autoscaling(self, snapshot: Snapshot, service_id: str) -> Snapshot:
        """Returns a copy of `snapshot` that includes the autoscaler's usage measurements for a service.

        The snapshot is returned unchanged if the service is not autoscaled, or if the leader does not answer.
        """
        return await with_autoscaling(self._connection, snapshot, service_id)

    async def _past_events(self, **options: Any) -> list[control.ClusterEvent]:
        events = ClusterHandle(self._connection.allowing_stale()).events(follow=False, **options)
        return [event async for event in events if not event.HasField("gap")]

    # ---- trust -----------------------------------------------------------------------------------

    async def join_tokens(self, *, rotate_worker: bool = False, rotate_manager: bool = False) -> ca.JoinTokensResponse:
        """Returns the worker and manager join tokens, and the managers' addresses, for use with `Daemon.join`.

        `rotate_worker` and `rotate_manager` first replace the respective token, which invalidates the old token.
        """
        request = ca.JoinTokensRequest(rotate_worker=rotate_worker, rotate_manager=rotate_manager)
        with rpc_errors(f"{'rotate' if rotate_worker or rotate_manager else 'show'} the join token"):
            return await self._connection.ca.JoinTokens(request)

    async def root_ca(self) -> ca.RootStatusResponse:
        """Returns the trusted root certificates, and the progress of a rotation if one is under way."""
        with rpc_errors("show the root certificate"):
            return await self._connection.ca.RootStatus(ca.RootStatusRequest())

    async def rotate_root_ca(
        self, *, wait: bool = True, on_progress: Callable[[ca.RootStatusResponse], object] = lambda _: None
    ) -> ca.RootStatusResponse:
        """Replaces the cluster's root CA without downtime, and returns the latest status of the rotation.

        The join tokens change, and users need new certificates. Take a new backup afterwards, because nodes no longer
        trust the root CA in earlier backups.

        Args:
            wait: return only when every node has dropped the old root, or when the rotation has revoked this client's
                certificate. A node that is down delays this indefinitely.
            on_progress: called with the status about twice a second while waiting.
        """
        with rpc_errors("rotate the root certificate"):
            status = await self._connection.ca.RotateRoot(ca.RotateRootRequest())
        action = "follow the rotation, which continues in the background (orch cluster ca --status)"
        while wait and status.phase != ca.ROOT_PHASE_STEADY:
            on_progress(status)
            await asyncio.sleep(_POLL_S)
            try:
                status = await retrying(
                    self._connection, lambda: self._connection.ca.RootStatus(ca.RootStatusRequest()), action
                )
            except Unauthenticated:  # The rotation has revoked this client's certificate.
                return ca.RootStatusResponse(phase=ca.ROOT_PHASE_DROPPING, roots_pem=status.roots_pem)
        return status

    async def issue_user_certificate(
        self, csr_pem: bytes, user: str, role: UserRole, *, team: str = "", lifetime_ms: int = 0
    ) -> ca.IssueUserCertificateResponse:
        """Issues a user's client certificate for a `Context`, and adds the user if the name is new.

        The user's earlier certificates stay valid, unless the role or the team changes.

        Args:
            csr_pem: a certificate signing request (RFC 2986) for the user's key. Only its public key is used.
            user: the user's name, as it appears in the audit log.
            role: the role that determines what the user may do.
            team: the user's team, which the role ``deploy`` requires.
            lifetime_ms: the validity period, or 0 for the default.
        """
        request = ca.IssueUserCertificateRequest(
            csr_pem=csr_pem,
            user=user,
            role=ca.UserRole.Value(f"USER_ROLE_{role.upper()}"),
            team=team,
            lifetime_ms=lifetime_ms,
        )
        with rpc_errors(f"issue a certificate for {user}"):
            return await self._connection.ca.IssueUserCertificate(request)

    async def users(self) -> list[User]:
        """Returns the users who have a valid certificate, sorted by name."""
        with rpc_errors("list the users"):
            return list((await self._connection.ca.ListUsers(ca.ListUsersRequest())).users)

    async def remove_user(self, user: str) -> list[str]:
        """Revokes all certificates of a user, and returns the manager's warnings.

        The user's open connections are closed within seconds.

        Raises:
            NotFound: there is no such user.
        """
        with rpc_errors(f"remove user {user}"):
            return list((await self._connection.ca.RemoveUser(ca.RemoveUserRequest(user=user))).warnings)

    async def issue_server_certificate(
        self, *names: str, for_browsers: bool = False
    ) -> ca.IssueServerCertificateResponse:
        """Issues a TLS server certificate for the given DNS names and IP addresses, and returns it with its key.

        The call works only over a manager's Unix socket. The certificate is valid for an hour, or for 30 days with
        `for_browsers`.
        """
        with rpc_errors("get a server certificate from this node's manager"):
            return await self._connection.ca.IssueServerCertificate(
                ca.IssueServerCertificateRequest(names=names, for_browsers=for_browsers),
                timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000,
            )

    async def unlock_key(self) -> str:
        """Returns the key for `Daemon.unlock`, or an empty string if autolock is off."""
        with rpc_errors("show the unlock key"):
            return (await self._connection.control.GetUnlockKey(control.GetUnlockKeyRequest())).unlock_key

    async def set_autolock(self, *, enabled: bool) -> str:
        """Turns autolock on or off. With autolock, a manager needs the unlock key to decrypt its state at startup.

        Returns:
            The unlock key, or an empty string if autolock is now off.
        """
        return await self._unlock_key(control.UNLOCK_KEY_ACTION_LOCK if enabled else control.UNLOCK_KEY_ACTION_DISABLE)

    async def rotate_unlock_key(self) -> str:
        """Replaces the autolock unlock key, and returns the new key. The old key becomes invalid."""
        return await self._unlock_key(control.UNLOCK_KEY_ACTION_ROTATE)

    async def _unlock_key(self, action: control.UnlockKeyAction.ValueType) -> str:
        with rpc_errors("lock the cluster"):
            response = await self._connection.control.UnlockKey(control.UnlockKeyRequest(action=action))
        for manager in response.unconfirmed_managers:
            advice = "keep the previous key, if any, until that manager runs again"
            self._connection.on_notice(Notice(f"{manager} did not confirm the change", advice=advice, is_warning=True))
        return response.unlock_key

    async def backup(self, file: BinaryIO) -> None:
        """Writes a backup of the cluster's state to a file or pipe, in the format that `Daemon.restore` reads.

        The backup contains all secrets and keys unencrypted.

        Raises:
            Unavailable: the backup is incomplete.
            OSError: the file cannot be written.
        """
        part = control.BackupPart()
        with rpc_errors("create a backup"):
            async with closing_call(
                self._connection.control.Backup(control.BackupRequest(), timeout=_BACKUP_TIMEOUT_S)
            ) as parts:
                async for part in parts:
                    await asyncio.to_thread(write_part, file, part)
        if not part.HasField("trailer"):
            raise Unavailable("cannot create a backup", "the manager sent an incomplete backup", "try again")

    async def migrate(self, datastore: ExternalDatastore | None) -> control.MigrateResponse:
        """Migrates the cluster's state to an external etcd, or to the embedded datastore if `datastore` is None.

        The call returns when all managers use the new datastore. Meanwhile, tasks keep running and writes wait. The
        state is then removed from the old datastore.

        If the state is already at the given etcd prefix, only the managers' endpoints, files and compaction setting
        change, so the call is idempotent. On a cluster that uses etcd, the prefix, files and compaction keep their
        current values unless `datastore` sets them.

        Raises:
            Unavailable, FailedPrecondition: a manager or etcd cannot be reached or used, and nothing was changed.
            OutcomeUnknown: the state may have moved. Repeat the call.
        """
        request = control.MigrateRequest()
        if datastore is not None:
            request.datastore.CopyFrom(datastore.to_spec())
            request.overwrite_datastore = datastore.overwrite
            request.keep_compaction = datastore.compaction is None
        try:
            with rpc_errors("migrate the cluster"):
                return await self._connection.control.Migrate(request, timeout=defaults.MIGRATION_TIMEOUT_MS / 1000)
        except OutcomeUnknown as error:
            advice = "repeat the command when all managers run: it moves the state, or confirms that it has moved"
            raise OutcomeUnknown(error.what, error.why, advice) from error

    # ---- events ----------------------------------------------------------------------------------

    async def watch(self, *kinds: str, brief: bool = False, stale: bool = False) -> AsyncGenerator[control.WatchEvent]:
        """Watches the cluster's objects, and yields an event for each existing object and then for every change.

        An event with the action ``WATCH_ACTION_SNAPSHOT_END`` separates the existing objects from the changes.

        Args:
            *kinds: the kinds of object, such as ``node``, ``stack``, ``service`` and ``task``. The default is all
                kinds.
            brief: leave out the same fields as `Objects.list` does with `brief`.
            stale: start even if the manager has no quorum.

        Raises:
            Unavailable: the connection to the manager was lost, or the caller did not read the changes fast enough.
                Start a new watch.
        """
        request = _watch_request(kinds, brief=brief, stale=stale)
        with rpc_errors("watch the cluster"):
            async with closing_call(self._connection.control.Watch(request)) as events:
                async for event in events:
                    for item in event.objects:
                        yield control.WatchEvent(action=event.action, object=item, index=event.index)
                    if not event.objects:
                        yield event

    def watched_copy(self, *kinds: str, brief: bool = False, stale: bool = False) -> WatchedCopy:
        """Returns a `WatchedCopy`: a local cache of the cluster's objects that a watch keeps up to date.

        The arguments are those of `watch`. After an outage, the copy keeps trying to reconnect, without a timeout.
        """
        request = _watch_request(kinds, brief=brief, stale=stale)
        return WatchedCopy(self._connection, request, "watch the cluster", gives_up=False)

    async def events(
        self,
        *filters: control.Filter,
        since_unix_ms: int = 0,
        until_unix_ms: int = 0,
        last: int = 0,
        min_level: control.EventLevel.ValueType = control.EVENT_LEVEL_DETAIL,
        follow: bool = True,
        **where: str | Iterable[str],
    ) -> AsyncGenerator[control.ClusterEvent]:
        """Yields the cluster's events, oldest first, and by default keeps following new events.

        After an outage, the stream resumes without losing or repeating events. If the managers no longer have some
        events, an event with the action ``gap`` marks the place. `orch_model.events.describe_event` turns an event into
        readable text.

        Args:
            *filters: conditions that the events must meet, as in `Objects.list`.
            since_unix_ms: start at this time. If neither this nor `last` is set, `follow` yields only new events.
            until_unix_ms: end at this time. 0 means no limit.
            last: yield only this many of the most recent past events. 0 means all.
            min_level: skip the events below this level. ``EVENT_LEVEL_CHANGE`` skips the details.
            follow: continue with new events after the past ones.
            **where: further conditions, with the keys ``id``, ``name``, ``label``, ``stack``, ``service`` and ``node``.

        Raises:
            Unavailable: reconnecting failed.
        """
        request = control.EventsRequest(
            since_unix_ms=since_unix_ms,
            until_unix_ms=until_unix_ms,
            last=last,
            min_level=min_level,
            follow=follow and not 0 < until_unix_ms <= now_unix_ms(),
            filters=[*filters, *as_filters(**where)],
        )
        stream = resuming(self._connection, lambda: self._connection.control.Events(request), "read the events")
        async with aclosing(stream) as events:
            async for event in events:
                # `resuming` sends this request again after an outage, so make it continue after this event.
                request.after_position = event.position
                request.last = 0
                if event.action:
                    yield event

    async def object_events(
        self, *, since_unix_ns: int = 0, follow: bool = False
    ) -> AsyncGenerator[control.ObjectEvent]:
        """Yields the stored events for the creation, update and removal of objects, as ``docker events`` shows them.

        With `follow`, it continues with new events until the connection fails.
        """
        request = control.ObjectEventsRequest(since_unix_ns=since_unix_ns, follow=follow)
        with rpc_errors("read the cluster's events"):
            async with closing_call(self._connection.control.ObjectEvents(request)) as events:
                async for event in events:
                    yield event

    async def audit_log(
        self, *, since_unix_ms: int = 0, until_unix_ms: int = 0, follow: bool = False
    ) -> AsyncGenerator[control.AuditLogResponse]:
        """Yields the audit records of all managers, one page at a time, and with `follow` continues with new records.

        If a manager does not answer, the page lists it in ``missing_managers`` and a notice is sent. Records after
        `until_unix_ms` are skipped, and following ends at that time. 0 means no limit.

        Raises:
            Unavailable: reconnecting failed.
        """
        connection = self._connection
        request = control.AuditLogRequest(since_unix_ms=since_unix_ms)
        missing: set[str] = set()
        while True:
            is_last = not follow or 0 < until_unix_ms < now_unix_ms()
            page = await retrying(connection, lambda: connection.control.AuditLog(request), "read the audit log")
            for name in sorted(set(page.missing_managers) - missing):
                connection.on_notice(Notice(f"manager {name} does not answer; its records are missing until it does"))
            missing = set(page.missing_managers)
            request.cursors.update(page.cursors)
            is_complete = len(page.records) < defaults.AUDIT_PAGE_RECORDS
            for position in reversed(range(len(page.records))):
                if 0 < until_unix_ms < page.records[position].timestamp_unix_ms:
                    del page.records[position]
            yield page
            if is_complete:
                if is_last:
                    return
                await asyncio.sleep(_POLL_S)

    async def report_refusal(self, action: str, subject: str, reason: str) -> None:
        """Adds a record to the audit log for something that the client itself has refused, such as an unsafe archive.

        Args:
            action: what was attempted, such as ``copy files from web.1``.
            subject: the object of the action, such as ``task web.1``.
            reason: one of the predefined `Denial` reasons. The audit log does not record any other text.
        """
        request = control.ReportRefusalRequest(action=action, object=subject, reason=reason)
        with rpc_errors("record a denial"):
            await self._connection.control.ReportRefusal(request)


def _watch_request(kinds: Iterable[str], *, brief: bool, stale: bool) -> control.WatchRequest:
    numbers = [ObjectKind.Value(f"OBJECT_KIND_{kind.upper()}") for kind in kinds]
    return control.WatchRequest(kinds=numbers, brief=brief, stale=stale, batched=True)
