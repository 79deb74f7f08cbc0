"""Handles the requests about the cluster as a whole: its status, and a backup of its state."""

import asyncio
import hashlib
import io
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final

from orch_consensus.datastore import Suffrage
from orch_consensus.errors import DatastoreFull
from orch_manager.api import datastore_health
from orch_manager.authorization.ownership import is_name_visible, is_visible
from orch_manager.ca.users import expiring_users
from orch_manager.clock import Clock
from orch_manager.errors import explain, sees_datastore
from orch_manager.forwarding.leader import LeaderTracker
from orch_manager.members.peers import Peers
from orch_manager.members.view import MemberView, members_of
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.state import queries
from orch_manager.state.census import Census
from orch_manager.state.queries import label_of, name_of, redacted
from orch_manager.state.reconcile_errors import objects_with_reconcile_error
from orch_manager.state.unsuitable_networks import nodes_needing_wireguard, unsuitable_networks
from orch_manager.state.volumes.btrfs import btrfs_copies, troubled_volumes
from orch_manager.state.volumes.copies import CURRENT, LOST, has_current_copy, known_state
from orch_manager.store.access_rules import forward_auth_targets
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.upgrade.notes import open_notes
from orch_manager.volumes.backups.visibility import troubled_records
from orch_model.nodes import node_problems, node_status
from orch_model.status.access_rule_problems import forward_auth_problem, has_foreign_forward_auth
from orch_model.status.snapshot import Snapshot
from orch_model.volumes.copies import must_keep
from orch_model.volumes.drivers import ORPHAN_PREFIX
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, Task, Volume, VolumeCopy
from orch_proto.types_pb2 import WrongPasswords
from orch_rpc import backups
from orch_rpc.authorization import current_call
from orch_rpc.caller_categories import is_admin
from orch_rpc.errors import OrchError, Unavailable
from orch_support import loggers

_log = loggers.get("control")
_PART_BYTES: Final = 1024 * 1024
#: How many objects with a reconcile error the cluster's status names.
_RECONCILE_ERROR_WARNINGS: Final = 10
_LISTED_VOLUMES: Final = 100
_UNCOPIED_IMAGES: Final = 20
_TROUBLED_BACKUPS: Final = 100
_LISTED_FLOODS: Final = 20
#: The most networks that do not suit their nodes, and the most nodes without WireGuard, that the status lists.
_LISTED_NETWORKS: Final = 20


class ClusterApi:
    """The handler for requests about the cluster as a whole.

    Args:
        store: the cluster state.
        leader: tracks the current leader.
        census: counts the tasks.
        image_copies: knows the images that are on only one node.
        clock: the time source.
        node_id: this manager's node.
        version: the orch version.
        peers: a client for the other managers, or None for a standalone manager.
    """

    def __init__(
        self,
        store: Store,
        leader: LeaderTracker,
        census: Census,
        image_copies: ImageCopies,
        *,
        clock: Clock,
        node_id: str,
        version: str,
        peers: Peers | None,
    ) -> None:
        self._store = store
        self._leader = leader
        self._census = census
        self._image_copies = image_copies
        self._clock = clock
        self._node_id = node_id
        self._version = version
        self._peers = peers
        #: Returns the problems that prevent the automatic failover of volumes, if this manager is the leader.
        self.failover_troubles: Callable[[], Sequence[control.FailoverTrouble]] = tuple
        #: Returns the hosts that get a flood of wrong passwords, if this manager is the leader.
        self.password_floods: Callable[[], Sequence[WrongPasswords]] = tuple

    # ---- status --------------------------------------------------------------------------------------

    async def info(self, *, stale: bool, all_managers: bool = False) -> control.ClusterInfoResponse:
        """Returns the status of the cluster, with this manager's view of etcd if the caller may see it.

        Args:
            stale: answer from this manager's own state instead of asking the leader.
            all_managers: also ask the other managers for their findings about etcd.
        """
        response = await self._cluster_view(stale=stale)
        status = self._store.datastore.status()
        caller = current_call().caller
        response.team = caller.team
        response.datastore_type = "embedded" if status.external is None else "etcd"
        if status.external is None:
            return response
        datastore = datastore_health.describe(status.external, status.problem, self._clock.unix_ms())
        warnings = [each.what for each in datastore.findings if not each.note]
        if sees_datastore(caller):
            response.datastore.CopyFrom(datastore)
            await self._gather_findings(response, self._peers if all_managers else None)
        else:
            problem = DatastoreFull("", "") if datastore.full else status.problem
            warnings = [explain(problem, caller)[0]] if problem else []
        # If another manager has forwarded the request, that manager adds its own warnings about etcd.
        if not caller.forwarded_by:
            response.warnings.extend(
                f"{text} (see orch doctor etcd)" for text in warnings if text != response.no_leader_reason
            )
        return response

    async def leader_view(self) -> control.ClusterInfoResponse:
        """Returns the status of the cluster from this manager's own state, for the leader's notifier."""
        status = self._store.datastore.status()
        now_ms = self._clock.unix_ms()
        info = self._managers_view()
        info.expiring_users.extend(expiring_users(cluster_of(self._store), now_ms))
        info.migration_notes.extend(open_notes(cluster_of(self._store), now_ms))
        if status.external is not None:
            info.datastore.CopyFrom(datastore_health.describe(status.external, status.problem, now_ms))
        return await self._store.read_in_thread("", lambda: self._with_objects(info))

    async def _gather_findings(self, response: control.ClusterInfoResponse, peers: Peers | None) -> None:
        """Adds the other managers' findings about etcd to `response`, and notes which managers report each.

        If `peers` is None, the other managers are not asked.
        """
        findings = response.datastore.findings
        names = {member.node_id: member.hostname or member.node_id for member in response.members}
        for finding in findings:
            finding.managers.append(names.get(self._node_id, "this manager"))

        async def ask(peers: Peers, address: str) -> Sequence[control.DatastoreFinding]:
            try:
                return (await peers.cluster_info(address)).datastore.findings
            except OrchError:
                what = "the manager does not answer"
                advice = "check orchd and its log on that host"
                return [control.DatastoreFinding(subject="manager", what=what, advice=advice)]

        if peers is None:
            return
        others = [member for member in response.members if member.node_id != self._node_id]
        answers = await asyncio.gather(*(ask(peers, member.address) for member in others))
        for member, answer in zip(others, answers, strict=True):
            for found in answer:
                same = next((each for each in findings if each.what == found.what), None)
                if same is None:
                    same = findings.add(subject=found.subject, what=found.what, advice=found.advice, note=found.note)
                same.managers.append(names[member.node_id])

    async def _cluster_view(self, *, stale: bool) -> control.ClusterInfoResponse:
        """Returns the cluster's status from the leader, or from this manager's own state.

        The local state is used if `stale` is set, there is no leader, or the leader does not respond.
        """
        found = self._leader.locate()
        if self._peers is None or (found is not None and found.here):
            return await self._own_view()
        if stale or found is None:
            return await self._probed_view(self._peers)
        try:
            response = await self._peers.cluster_info(found.address)
        except OrchError as error:
            _log.warning("cluster.info_failed", address=found.address, reason=error)
            response = await self._probed_view(self._peers)
            response.warnings.append(f"the leader ({found.address}) did not respond; showing this manager's view")
        response.node_id = self._node_id
        response.version = self._version
        return response

    async def _probed_view(self, peers: Peers) -> control.ClusterInfoResponse:
        """Returns the cluster's status from the local state, after probing whether each manager is reachable.

        The probes are needed because only the leader tracks reachability.
        """

        async def probe(view: MemberView) -> MemberView:
            is_self = view.member.node_id == self._node_id
            return replace(view, reachable=is_self or await peers.is_reachable(view.member.address))

        return await self._own_view(await asyncio.gather(*map(probe, members_of(self._store.datastore))))

    def _managers_view(self, probed: Sequence[MemberView] = ()) -> control.ClusterInfoResponse:
        """Returns the part of the cluster's status that describes the managers, their leader and the settings.

        It uses the local state, and its cost does not grow with the size of the cluster. `probed`, if given, replaces
        the datastore's own list of managers.
        """
        status = self._store.datastore.status()
        members = probed or members_of(self._store.datastore)
        response = control.ClusterInfoResponse(
            version=self._version,
            raft_term=status.term,
            raft_index=status.applied_index,
            tolerates=self._store.datastore.quorum.failure_tolerance(member.quorum_status for member in members),
            node_id=self._node_id,
            managers_needed=self._store.datastore.quorum.needed(sum(member.votes for member in members)),
        )
        for cluster in self._store.all(Cluster)[:1]:
            response.cluster.CopyFrom(redacted(cluster).cluster)
        for item in members:
            member = item.member
            node = self._store.get(Node, member.node_id)
            response.members.add(
                raft_id=member.raft_id,
                node_id=member.node_id,
                address=member.address,
                leader=item.is_leader,
                learner=member.suffrage is Suffrage.LEARNER,
                reachable=item.reachable,
                match_index=item.match if status.external is None else 0,
                hostname=node.description.hostname if node is not None else "",
            )
            if item.is_leader and not self._leader.is_postponed:
                response.leader_node_id = member.node_id
        if not response.leader_node_id:
            # At least 1, because 0 would mean that there is a leader.
            response.no_leader_for_ms = max(1, int(self._leader.missing_for_s() * 1000))
            response.no_leader_reason, response.no_leader_advice = self._leader.no_leader_reason(current_call().caller)
            response.tolerates = 0
        if not current_call().caller.team:
            response.uncopied_images.extend(self._image_copies.uncopied()[:_UNCOPIED_IMAGES])
            for trusted in response.cluster.spec.ingress.trusted_networks:
                if self._store.get(Network, trusted.id) is None:
                    response.removed_trusted_networks.append(trusted.name)
        response.warnings.extend(self._warnings(response))
        return response

    async def _own_view(self, probed: Sequence[MemberView] = ()) -> control.ClusterInfoResponse:
        response = self._managers_view(probed)
        caller = current_call().caller
        serial = None if is_admin(caller) else caller.serial
        response.expiring_users.extend(expiring_users(cluster_of(self._store), self._clock.unix_ms(), serial=serial))
        if is_admin(caller):
            response.migration_notes.extend(open_notes(cluster_of(self._store), self._clock.unix_ms()))
        return await in_thread(self._store, partial(self._with_objects, response))

    def _with_objects(self, response: control.ClusterInfoResponse) -> control.ClusterInfoResponse:
        nodes = self._store.all(Node)
        response.stacks = len(self._store.all(Stack))
        response.services = len(queries.services(self._store))
        with_errors = [item for item in objects_with_reconcile_error(self._store) if is_visible(self._store, item)]
        response.warnings.extend(
            f"{label_of(type(item))} {name_of(item)} has a reconcile error: {item.reconcile_error}"
            for item in with_errors[:_RECONCILE_ERROR_WARNINGS]
        )
        response.networks_with_reconcile_error.extend(
            [item for item in with_errors if isinstance(item, Network)][:_RECONCILE_ERROR_WARNINGS]
        )
        response.unusable_copies.extend(self._unusable_copies()[:_LISTED_VOLUMES])
        for copy in response.unusable_copies:
            copy.state = known_state(copy)
        volumes = sorted({copy.volume for copy in response.unusable_copies})
        response.volumes_without_usable_copy.extend(name for name in volumes if not has_current_copy(self._store, name))
        response.troubled_backups.extend(troubled_records(self._store, self._clock.unix_ms())[:_TROUBLED_BACKUPS])
        on_btrfs = btrfs_copies(self._store)
        troubled = troubled_volumes(self._store, on_btrfs, self._clock.unix_ms())
        visible = (each for each in troubled if is_name_visible(self._store, Volume, each.copy.volume))
        response.troubled_volumes.extend(islice(visible, _LISTED_VOLUMES))
        leased = (copy.volume for copy in on_btrfs if copy.is_leased and copy.state == CURRENT)
        response.leased_volumes.extend(
            islice((name for name in leased if is_name_visible(self._store, Volume, name)), _LISTED_VOLUMES)
        )
        troubles = (each for each in self.failover_troubles() if is_name_visible(self._store, Volume, each.volume))
        response.failover_troubles.extend(islice(troubles, _LISTED_VOLUMES))
        for flood in self.password_floods():
            service = self._store.get(Service, flood.service_id)
            if service and is_visible(self._store, service) and len(response.password_floods) < _LISTED_FLOODS:
                response.password_floods.append(flood)
        unsuitable = unsuitable_networks(self._store, self._census.by_service())
        response.unsuitable_networks.extend(
            [each for each in unsuitable if is_visible(self._store, each.network)][:_LISTED_NETWORKS]
        )
        if team := current_call().caller.team:
            response.blocked_hosts.extend(sorted(set(self._blocked_hosts(team))))
        else:
            lacking = nodes_needing_wireguard(nodes, self._store.all(Network))
            response.nodes_needing_wireguard.extend(lacking[:_LISTED_NETWORKS])
        for node in nodes:
            if problems := node_problems(node):
                response.warnings.append(f"{node.description.hostname} cannot start tasks: {problems}")
        response.nodes_by_state.update(Counter(node_status(node) for node in nodes))
        response.tasks_by_state.update(self._census.by_state())
        return response

    def _blocked_hosts(self, team: str) -> Iterator[str]:
        """Yields a team's protected hosts that admit nobody because of a forward-auth service outside the team.

        The team's members cannot see that service, so they could not find the problem themselves.
        """
        targets = forward_auth_targets(self._store)
        for service in self._store.find(Service, team=team):
            for host, stored in service.protected_hosts.items():
                if not has_foreign_forward_auth(service, host):
                    continue
                target = targets.find(stored.access_rules)
                snapshot = self._snapshot_of(target.service) if target else Snapshot(self._clock.unix_ms())
                if forward_auth_problem(snapshot, service, host, target):
                    yield host

    def _snapshot_of(self, service: Service) -> Snapshot:
        tasks = {task.id: task for task in self._store.find(Task, service_id=service.id)}
        found = (self._store.get(Node, task.node_id) for task in tasks.values())
        nodes = {node.id: node for node in found if node}
        return Snapshot(self._clock.unix_ms(), nodes=nodes, services={service.id: service}, tasks=tasks)

    def _unusable_copies(self) -> list[VolumeCopy]:
        copies = (
            copy
            for copy in self._store.all(VolumeCopy)
            if must_keep(known_state(copy)) or copy.state == LOST or copy.volume.startswith(ORPHAN_PREFIX)
        )
        visible = (copy for copy in copies if is_name_visible(self._store, Volume, copy.volume))
        return sorted(visible, key=lambda copy: copy.state != LOST)

    def _warnings(self, response: control.ClusterInfoResponse) -> list[str]:
        voters = [member for member in response.members if not member.learner]
        warnings = []
        if not response.leader_node_id:
            reason = response.no_leader_reason
            problem = self._store.datastore.status().problem
            if problem and not response.raft_index:
                warnings.append(f"this manager cannot work: {reason}. Tasks keep running, and other managers may work")
            else:
                warnings.append(f"there is no leader: {reason}. Tasks keep running, but nothing can be changed")
            if problem:
                warnings.append(response.no_leader_advice)
            if response.raft_index:
                warnings.append("the counts of nodes and tasks may be out of date")
            if response.cluster.spec.autolock and problem is None:
                warnings.append("a restarted manager stays unreachable until you run `orch cluster unlock` on its host")
        else:
            lost = [member.hostname or member.node_id for member in voters if not member.reachable]
            if lost and not response.tolerates:
                warnings.append(
                    f"{', '.join(lost)} cannot be reached; the cluster cannot tolerate another manager failure"
                )
        if len(voters) > 1 and (warning := self._store.datastore.quorum.size_warning(len(voters))):
            warnings.append(warning)
        return warnings

    # ---- backup --------------------------------------------------------------------------------------

    async def backup(self) -> AsyncIterator[control.BackupPart]:
        """Streams a snapshot of the cluster's state: a header, the data in parts, and a trailer with its digest.

        Raises:
            Unavailable: this manager has not received the state yet.
        """
        clusters = self._store.all(Cluster)
        if not clusters:
            raise Unavailable("cannot create a backup", "this manager has not received the state yet", "try again soon")
        status = self._store.datastore.status()
        writer = self._store.snapshot()
        yield control.BackupPart(
            header=control.BackupHeader(
                format=backups.FORMAT,
                cluster_id=clusters[0].id,
                index=status.applied_index,
                term=status.term,
                created_at_unix_ms=self._clock.unix_ms(),
                version=self._version,
                node_id=self._node_id,
            )
        )
        # Later writes do not affect the snapshot. The buffer is no larger than the store, which is in memory anyway.
        stream = io.BytesIO()
        await asyncio.to_thread(writer, stream)
        data = stream.getbuffer()
        for start in range(0, len(data), _PART_BYTES):
            yield control.BackupPart(data=bytes(data[start : start + _PART_BYTES]))
        digest = hashlib.sha256(data).digest()
        yield control.BackupPart(trailer=control.BackupTrailer(size_bytes=len(data), digest=digest))
