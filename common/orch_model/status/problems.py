"""Finds all problems in a cluster for `orch status`, by combining the rules of the neighbouring modules.

This module has the rules for nodes, managers, deploys and volumes. The rules for services are in `service_problems`,
and those for routes in `route_problems`.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from shlex import quote
from typing import Final, get_args

from orch_model.compatibility import stopped_managers
from orch_model.nodes import disk_failure, node_problems
from orch_model.reconcile_errors import RECONCILE_ERROR_TOPIC
from orch_model.rollback_targets import offered_rollback
from orch_model.services.releases import is_paused_by_failure, is_successful
from orch_model.status.access_rule_problems import access_rule_problems, password_flood_problems
from orch_model.status.backup_problems import backup_problems
from orch_model.status.blocked_traffic import traffic_problems
from orch_model.status.dependency_causes import link_to_dependencies
from orch_model.status.failover_problems import failover_problems, recent_failovers
from orch_model.status.host_problems import host_problems
from orch_model.status.pressure_problems import blocking_pressure, pressure_problems
from orch_model.status.problem import (
    ClusterProblem,
    Impact,
    ProblemKind,
    Repair,
    RepairKind,
    Severity,
    duration,
    expiry,
    sentence,
)
from orch_model.status.request_problems import link_starved_checks, request_problems
from orch_model.status.route_problems import route_problems
from orch_model.status.service_problems import service_problems
from orch_model.status.service_wording import RECONCILE_ERROR_ADVICE
from orch_model.status.snapshot import Snapshot
from orch_model.status.standby_problems import failure_under, standby_problems, stranded_standby, volume_repair
from orch_model.status.unsuitable_networks import unsuitable_network_problems
from orch_model.status.upgrade_problems import migration_problems, upgrade_problems
from orch_model.status.user_problems import user_problems
from orch_model.volumes.copies import export_command, is_from_before_restore, loss_advice
from orch_model.volumes.drivers import ORPHAN_PREFIX
from orch_proto import defaults
from orch_proto.objects_pb2 import (
    NODE_STOP_REASON_LEAVE,
    ROLLOUT_PHASE_FAILED,
    ROLLOUT_PHASE_PAUSED,
    Node,
    Stack,
    StackRelease,
    VolumeCopy,
)
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, ServiceSpec
from orch_proto.types_pb2 import VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_LOST
from orch_support.text import counted

__all__ = [
    "NO_LEADER",
    "ClusterProblem",
    "Settled",
    "Severity",
    "find_problems",
]

#: The key of the problem that the cluster has no leader. Everything else may then be out of date.
NO_LEADER: Final = "cluster/leader"
_KINDS: Final = get_args(ProblemKind)
_WARNING, _CRITICAL = Severity.WARNING, Severity.CRITICAL
_ADD_A_MANAGER = "Add a third with `orch node add --role manager` or `orch node promote`, or demote one."


@dataclass
class Settled:
    """A cache of the IDs of nodes and services that have no problem, and need no check until they change.

    The caller must remove an ID when its object changes.
    """

    nodes: set[str] = field(default_factory=set)
    #: A service also counts as changed when its tasks, their nodes or its `Snapshot.memory_kills` change.
    services: set[str] = field(default_factory=set)


def find_problems(snapshot: Snapshot, settled: Settled | None = None) -> list[ClusterProblem]:
    """Returns all problems in a cluster that need attention, worst first.

    Their keys are unique, and every ``caused_by`` refers to a problem in the result.

    Args:
        snapshot: the state of the cluster.
        settled: the nodes and services that need not be checked again. It is updated in place.
    """
    settled = settled or Settled()
    lost = {each.node_id for each in snapshot.info.members if not each.reachable and not each.learner}
    nodes: dict[str, ClusterProblem] = {}
    for node_id, node in snapshot.nodes.items():
        # Whether a manager is reachable comes from `info`, so it can change while the node object does not.
        if node_id in settled.nodes and node_id not in lost:
            continue
        if problem := _node_problem(snapshot, node, is_lost_manager=node_id in lost):
            nodes[node_id] = problem
    settled.nodes = snapshot.nodes.keys() - nodes.keys()
    services = link_starved_checks(snapshot, service_problems(snapshot, nodes, settled.services))
    services = link_to_dependencies(snapshot, services)
    pressures = list(pressure_problems(snapshot))
    blocked = list(traffic_problems(snapshot))
    found = [
        *_managers(snapshot, nodes),
        *_etcd(snapshot),
        *upgrade_problems(snapshot),
        *migration_problems(snapshot.info),
        *user_problems(snapshot),
        *backup_problems(snapshot),
        *standby_problems(snapshot, nodes),
        *failover_problems(snapshot, NO_LEADER),
        *nodes.values(),
        *pressures,
        *blocked,
        *_certificates(snapshot, nodes),
        *services,
        *route_problems(snapshot),
        *access_rule_problems(snapshot),
        *password_flood_problems(snapshot),
        *request_problems(snapshot, [*services, *pressures, *blocked, *nodes.values()]),
        *_deploys(snapshot, services),
        *_reconcile_errors(snapshot),
        *host_problems(snapshot),
        *_ignored_devices(snapshot),
        *_uncopied_images(snapshot),
        *unsuitable_network_problems(snapshot),
        *_volumes(snapshot),
        *recent_failovers(snapshot),
    ]
    unique = {each.key: each for each in found}.values()
    return sorted(unique, key=lambda each: (-each.severity, _KINDS.index(each.kind), each.name, each.key))


def _node_problem(snapshot: Snapshot, node: Node, *, is_lost_manager: bool) -> ClusterProblem | None:
    """Returns a node's problem, such as being down, unreachable as a manager or unable to start tasks, or None.

    All these cases share one problem key, because a manager that loses power is first unreachable and later down.
    """
    is_down = node.id in snapshot.down
    is_drained = node.spec.availability == NODE_AVAILABILITY_DRAIN
    # A drained node that is down is under maintenance.
    needs_attention = not is_drained if is_down else bool(node_problems(node)) or node.status.restored
    if not needs_attention and not is_lost_manager:
        return None
    name = snapshot.node_name(node.id)
    since_ms = node.status.since_unix_ms if is_down else 0
    severity = _WARNING if is_drained or node.description.stop_reason else _CRITICAL
    command = f"orch explain {quote(name)}"
    caused_by = ""
    has_left = is_down and node.description.stop_reason == NODE_STOP_REASON_LEAVE
    if has_left and not is_lost_manager:
        summary = "has left the cluster"
        cause = "`orch cluster leave` was run on it"
        advice = "Remove it from the list of nodes."
        command = f"orch node rm {quote(name)}"
    elif node.status.restored:  # It soon counts as down, but may be running and looking for the old managers.
        summary = "has not connected since the restore"
        cause = "its state and that of its tasks come from the backup"
        advice = (
            "If it is running, run `orch cluster join` on it with a new token, without leaving first. "
            f"If it is gone for good, run `orch node rm --force {name}`."
        )
        command = "orch cluster token worker"
    elif is_down:
        summary = f"has been down for {duration(snapshot.now_unix_ms - since_ms)}"
        if node.description.stop_reason:
            cause = "its host was shut down"
        else:
            cause = node.status.message or "it does not answer"
        removal = f"`orch node rm {name}`"
        if is_lost_manager:
            removal = f"`orch node demote {name}`, then {removal}"
        advice = (
            f"Check its power, its network and orchd. If it is gone for good, run {removal}, "
            "which says what to do about its data."
        )
    elif disk_failure(node):
        summary = "has a failed disk"
        cause = ", ".join(filter(None, (node.description.pool_failure, node.description.disk_failure)))
        advice = "See dmesg on that host, then mount, repair or replace the disk."
        command = "orch volume ls"
    elif is_lost_manager:
        summary, cause, advice, command = _lost_manager(snapshot, node)
    else:
        severity = _WARNING
        summary = "cannot start tasks"
        cause = node_problems(node)
        caused_by = blocking_pressure(node)
        advice = "Its tasks keep running. Look at orchd's log on that host. If a disk is full, see what uses it."
        command = f"orch system df --node {quote(name)}"
    repair = Repair(RepairKind.REMOVE_NODE, node.id) if is_down else None
    return ClusterProblem(
        f"node/{node.id}",
        severity,
        "node",
        name,
        summary,
        cause,
        advice,
        command,
        since_unix_ms=since_ms,
        repair=repair,
        caused_by=caused_by,
    )


def _lost_manager(snapshot: Snapshot, node: Node) -> tuple[str, str, str, str]:
    """Returns the summary, cause, advice and command for a node that is up, but whose manager is unreachable."""
    if node in stopped_managers(snapshot.nodes.values(), snapshot.info):
        cause = (
            f"it runs orch {node.description.engine.version}, which cannot read the state since the schema migration"
        )
        advice = "Check that its host is up. Then continue the upgrade from a manager that has the new version."
        return "cannot work as a manager until it is upgraded", cause, advice, "orch node upgrade"
    cause = f"its manager does not answer at {node.manager.address}"
    advice = "Check its power, its network and orchd."
    if snapshot.info.cluster.spec.autolock:
        advice += " After a restart, run `orch cluster unlock` on it."
    return "is unreachable as a manager", cause, advice, "orch cluster info"


def _managers(snapshot: Snapshot, nodes: Mapping[str, ClusterProblem]) -> Iterator[ClusterProblem]:
    info = snapshot.info
    voters = [member for member in info.members if not member.learner]
    lost = [member.node_id for member in voters if not member.reachable]
    available = f"{len(voters) - len(lost)} of {counted(len(voters), 'manager')} can be reached"
    if info.no_leader_for_ms:
        yield ClusterProblem(
            NO_LEADER,
            _CRITICAL,
            "cluster",
            "cluster",
            "has no leader: tasks keep running, but nothing can be changed",
            f"{info.no_leader_reason} ({available})" if lost else info.no_leader_reason,
            sentence(info.no_leader_advice),
            "orch --stale cluster info",
            since_unix_ms=snapshot.now_unix_ms - info.no_leader_for_ms,
            impact=Impact(None, "has no leader"),
        )
    elif len(voters) > 1 and not info.tolerates:  # a single manager is a deliberate choice
        yield ClusterProblem(
            "cluster/tolerance",
            _WARNING,
            "cluster",
            "cluster",
            f"cannot tolerate the loss of {'another' if lost else 'a'} manager",
            f"{available}, and a quorum needs {info.managers_needed}",
            "Bring the others back." if lost else _ADD_A_MANAGER,
            "orch cluster info" if lost else "orch node ls",
            caused_by=next((nodes[each].key for each in lost if each in nodes), ""),
        )


def _etcd(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    datastore = snapshot.info.datastore
    findings = [each for each in datastore.findings if not each.note]
    for subject in dict.fromkeys(each.subject for each in findings):
        found = [each for each in findings if each.subject == subject]
        is_full = subject == "space" and datastore.full
        yield ClusterProblem(
            f"cluster/etcd/{subject}",
            _CRITICAL if is_full else _WARNING,
            "cluster",
            "etcd",
            "is full" if is_full else f"needs attention ({subject})",
            "; ".join(each.what for each in found),
            sentence(found[0].advice),
            "orch doctor etcd",
        )


def _certificates(snapshot: Snapshot, nodes: Mapping[str, ClusterProblem]) -> Iterator[ClusterProblem]:
    """Yields a problem for each node whose certificate is overdue for renewal.

    A certificate is overdue once half the time between its latest planned renewal and its expiry has passed.
    """
    lifetime_ms = snapshot.info.cluster.spec.ca.node_certificate_lifetime_ms or defaults.NODE_CERTIFICATE_LIFETIME_MS
    due_ms = snapshot.now_unix_ms + lifetime_ms * (1 - defaults.RENEWAL_LATEST) / 2
    for node in snapshot.nodes.values():
        if 0 < node.certificate.not_after_unix_ms < due_ms:
            name = snapshot.node_name(node.id)
            left_ms = node.certificate.not_after_unix_ms - snapshot.now_unix_ms
            yield ClusterProblem(
                f"node/{node.id}/certificate",
                _WARNING,
                "node",
                name,
                f"has a certificate that {expiry(left_ms)}",
                "the node has not renewed it",
                "Check its clock, its network and orchd's log. With an expired certificate, it must join again.",
                f"orch node inspect {quote(name)}",
                caused_by=nodes[node.id].key if node.id in nodes else "",
            )


def _deploys(snapshot: Snapshot, services: list[ClusterProblem]) -> Iterator[ClusterProblem]:
    """Yields a problem for each stack whose deploy has failed and can be rolled back, or was just rolled back.

    A refused rollback of an atomic deploy is reported too. A failed first deploy is not, because the problems of its
    services already say everything.
    """
    keys = {each.key for each in services}
    roots_first = sorted(services, key=lambda each: each.caused_by in keys)
    causes: dict[str, ClusterProblem] = {}
    for problem in roots_first:
        causes.setdefault(problem.stack, problem)
    for stack in snapshot.examined_stacks:
        if stack.pending_delete:
            continue
        name = stack.annotations.name
        release = stack.current
        if release.atomic.refusal and not is_successful(release):
            yield ClusterProblem(
                f"stack/{name}/deploy",
                _WARNING,
                "stack",
                name,
                f"failed to deploy release {release.number}, and its rollback was refused",
                release.atomic.refusal,
                "Correct the stack file and deploy it again, or remove the obstacle and roll back.",
                f"orch stack history {quote(name)}",
                since_unix_ms=release.atomic.failure.at_unix_ms,
                stack=name,
            )
            continue
        if undone := _undone_release(snapshot, stack):
            yield undone
        is_stuck = release.phase == ROLLOUT_PHASE_PAUSED and _has_service_without_rollback(snapshot, name)
        if release.phase != ROLLOUT_PHASE_FAILED and not is_stuck:
            continue
        cause = causes.get(name)
        earlier = offered_rollback(stack)
        if cause and earlier:
            yield ClusterProblem(
                f"stack/{name}/deploy",
                _WARNING,
                "stack",
                name,
                f"failed to deploy release {release.number}",
                f"{release.author or 'somebody'} deployed it, and {cause.name} does not work",
                f"Correct the stack file and deploy it again, or return to release {earlier}.",
                f"orch rollback {quote(name)}",
                repair=Repair(RepairKind.ROLL_BACK_STACK, name),
                since_unix_ms=release.deployed_at_unix_ms,
                caused_by=cause.key,
                stack=name,
            )


def _has_service_without_rollback(snapshot: Snapshot, stack: str) -> bool:
    """Returns whether a stack has a service whose rollout a failure has paused, and that has no stable revision.

    Such a service, for example a renamed service, has never worked and cannot be rolled back on its own.
    """
    paused = filter(is_paused_by_failure, snapshot.services_by_stack.get(stack, ()))
    return any(not service.HasField("stable_revision") for service in paused)


def _undone_release(snapshot: Snapshot, stack: Stack) -> ClusterProblem | None:
    """Returns a problem if the leader has recently rolled back a stack's failed atomic release, or else None.

    The user may not know yet, because the deploy command may not have waited for the result.
    """
    # An update of a single service also creates a release. It ends the warning only if it changes the failed service.
    deploys = [each for each in (stack.current, *stack.history) if not each.is_piecemeal]
    if not deploys[1:] or not deploys[0].restored_release:
        return None
    rollback, failed = deploys[:2]
    failure = failed.atomic.failure
    if _service_spec(rollback, failure.service) != _service_spec(stack.current, failure.service):
        return None
    is_recent = snapshot.now_unix_ms - failure.at_unix_ms < defaults.STATUS_ROLLBACK_MS
    if not failed.atomic.HasField("failure") or failed.atomic.refusal or not is_recent:
        return None
    name = stack.annotations.name
    return ClusterProblem(
        f"stack/{name}/deploy",
        _WARNING,
        "stack",
        name,
        f"was rolled back from release {failed.number}",
        ": ".join(filter(None, (failure.service, failure.reason))) or "its atomic deploy failed",
        "Correct the stack file and deploy it again.",
        f"orch stack history {quote(name)}",
        since_unix_ms=failure.at_unix_ms,
        stack=name,
    )


def _service_spec(release: StackRelease, name: str) -> ServiceSpec | None:
    return next((spec for spec in release.spec.services if spec.annotations.name == name), None)


def _reconcile_errors(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    info = snapshot.info
    errors: list[tuple[ProblemKind, str, str]] = [
        ("cluster", "cluster", info.cluster.reconcile_error),
        *(
            ("node", snapshot.node_name(key), each.reconcile_error)
            for key, each in snapshot.nodes.items()
            if each.reconcile_error
        ),
        *(
            ("stack", each.annotations.name, each.reconcile_error)
            for each in snapshot.stacks.values()
            if each.reconcile_error
        ),
        *(("network", each.spec.annotations.name, each.reconcile_error) for each in info.networks_with_reconcile_error),
    ]
    for kind, name, error in errors:
        if error:
            command = "orch cluster info" if kind == "cluster" else f"orch {kind} inspect {quote(name)}"
            key = f"{kind}/{name}/{RECONCILE_ERROR_TOPIC}"
            stack = name if kind == "stack" else ""
            yield ClusterProblem(
                key, _WARNING, kind, name, "has a reconcile error", error, RECONCILE_ERROR_ADVICE, command, stack=stack
            )


def _uncopied_images(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    for image in snapshot.info.uncopied_images:
        yield ClusterProblem(
            f"image/{image.id}",
            _WARNING,
            "node",
            snapshot.node_name(image.node_id),
            f"has the only copy of the image {image.name}",
            image.why,
            "orch keeps trying. Make room on another node, or push the image to a registry and deploy it from there.",
            "orch system df",
        )


def _ignored_devices(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    for key, node in snapshot.nodes.items():
        if node.description.device_problems and key not in snapshot.down:
            name = snapshot.node_name(key)
            cause = "; ".join(node.description.device_problems[:3])
            advice = "Correct or remove the specification."
            command = f"orch node inspect {quote(name)}"
            yield ClusterProblem(f"node/{key}/cdi", _WARNING, "node", name, "ignores devices", cause, advice, command)


def _lost_volume(snapshot: Snapshot, copy: VolumeCopy, stack: str | None) -> ClusterProblem:
    """Returns the problem of a volume whose data was on a node that has been removed from the cluster.

    `stack` is the stack of a service that mounts the volume, or None if no service mounts it.
    """
    effect = "It stays listed" if stack is None else "The tasks that mount it wait"
    if copy.kept_for:
        effect = "No task needs it now, but a rollback that mounts it would wait"
    has_standby = stranded_standby(snapshot, copy.volume) is not None
    return ClusterProblem(
        f"volume/{copy.id}",
        _WARNING if stack is None or copy.kept_for else Severity.CRITICAL,
        "volume",
        copy.volume,
        "is lost",
        f"its data was on {copy.node_name}, which was removed from the cluster",
        f"{effect} until you {loss_advice(quote(copy.volume), has_standby=has_standby)}.",
        "orch volume ls",
        repair=volume_repair(copy.volume, has_standby=has_standby),
        since_unix_ms=copy.meta.updated_at_unix_ms,
        stack=stack or "",
    )


def _volumes(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    if not snapshot.info.unusable_copies:
        return
    services = snapshot.services.values()
    stack_by_service = {each.spec.annotations.name: snapshot.stack_name(each) for each in services}
    for copy in snapshot.info.unusable_copies:
        service = snapshot.mounting_service(copy.volume)
        stack = snapshot.stack_name(service) if service else None
        if copy.replicas:
            stack = stack_by_service.get(copy.replicas[0].service_name, stack)
        if copy.state == VOLUME_COPY_STATE_LOST:
            yield _lost_volume(snapshot, copy, stack)
            continue
        node = snapshot.node_name(copy.node_id)
        target = f"{quote(node)} {quote(copy.volume)}"
        summary = f"has an orphaned copy on {node}"
        if copy.state == VOLUME_COPY_STATE_DIVERGED:
            summary = f"has a diverged copy on {node}"
            cause = (
                "that copy was replaced, for example by an import or a failover, and may have data that no other has"
            )
        elif copy.volume.startswith(ORPHAN_PREFIX):
            cause = "it has the files of a container that the cluster no longer knows"
        else:
            cause = (
                "the volume's tasks do not use this copy, for example after a forced drain or a restore of the managers"
            )
        save = "When the node is up, save" if copy.node_id in snapshot.down else "Save"
        advice = f"{save} the data if you need it. Then run `orch volume rm --node {target}`."
        command = export_command(copy.volume, node)
        if failure_under(snapshot, copy):
            advice = (
                "Its disk has failed. If you can repair the disk, save the data then. "
                f"When the disk works or has been replaced, run `orch volume rm --node {target}`."
            )
            command = "orch volume ls"
        if is_from_before_restore(copy.volume):
            summary = f"is kept on {node}"
            cause = "it has the data that a restore or a failover has replaced"
        # After a restore of the managers, the orphaned copy may have the latest data.
        elif copy.volume in snapshot.info.volumes_without_usable_copy:
            advice = (
                "The volume has no current copy. When the node is up, save this one. "
                f"To continue with it, run `orch volume create --node {target}`. "
                "To continue with another copy, choose that one first, or the volume starts empty. "
                f"Then run `orch volume rm --node {target}`."
            )
        yield ClusterProblem(
            f"volume/{copy.id}",
            _WARNING,
            "volume",
            copy.volume,
            summary,
            cause,
            advice,
            command,
            since_unix_ms=copy.meta.updated_at_unix_ms,
            stack=stack or "",
        )
