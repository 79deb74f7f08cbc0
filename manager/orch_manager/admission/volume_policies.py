"""Admission checks for the policies of volumes, such as `backup`, `standby` and `failover`.

The main rule is that a volume with a backup or a standby has exactly one current copy (decision 99). This module also
turns the volume labels with which Docker's clients set policies into Volume objects.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain

from orch_manager.admission import validation
from orch_manager.admission.failovers import check_fencing, check_longer_lease, check_max_loss, check_new_failover
from orch_manager.admission.policy_warnings import policy_warnings
from orch_manager.clock import IdSource
from orch_manager.state.owners import owner_by_name
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.backups import settings_of, volumes_by_record
from orch_manager.state.volumes.copies import CURRENT, copies_of, node_name, require_room, volume_sources
from orch_manager.state.volumes.protection import configured_lease_ms, policies_of
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.services.modes import is_global, is_standalone, mention
from orch_model.services.revisions import has_fallback, is_stable, without_new_revision
from orch_model.volumes.drivers import is_local_driver
from orch_model.volumes.policies import POLICIES, POLICY_LABELS, SLOT, record_name
from orch_model.volumes.protection import has_policy, is_protected, protection_noun
from orch_proto.objects_pb2 import Cluster, Service, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Mount
from orch_rpc.errors import FailedPrecondition, InvalidArgument


def check_policies(reader: StoreReader, written: Iterable[StoreObject], what: str) -> None:
    """Checks the volumes whose policies a request changes, and the services that mount a volume with a policy.

    Args:
        reader: the state before the volumes are written.
        written: the new and changed objects of a request.
        what: the first part of error messages.

    Raises:
        FailedPrecondition: the cluster has no backup target, a volume's data would not be a single local copy, only
            some volumes of a task or pod would have a standby, or automatic failover would not be safe. A changed
            policy must also be valid for the stable revisions of those services.
    """
    after = PendingState(reader)
    mounting_services: list[Service] = []
    changed: dict[str, Volume] = {}
    for item in written:
        after.set(type(item), item.id, item)
        if isinstance(item, Service):
            mounting_services.append(item)
        elif isinstance(item, Volume):
            old = policies_of(reader, name_of(item))
            if any(policy.is_set(old) != policy.is_set(item.spec) for policy in POLICIES):
                changed[name_of(item)] = item
            if (old.standby_ms, old.failover) != (item.spec.standby_ms, item.spec.failover):
                check_max_loss(item, configured_lease_ms(reader), what)
        elif isinstance(item, Cluster):
            check_longer_lease(reader, configured_lease_ms(after), what)
    for name, volumes in volumes_by_record(reader, changed.values()).items():
        _check_change(reader, changed[name], volumes, what)
    for service in filter(_is_lasting, chain(mounting_services, _services_that_mount(after, changed))):
        _check_service(after, service, what)
    if mounting_services or changed:
        check_fencing(reader, after, what)
    if changed:
        _check_stable_revisions(reader, after, changed, what)


def _check_service(reader: StoreReader, service: Service, what: str) -> None:
    if service.spec.task.container.mounts:
        _check_mounting_service(reader, service, what)
        _check_group(reader, service, what)


def _check_stable_revisions(before: StoreReader, after: StoreReader, changed: Collection[str], what: str) -> None:
    """Checks the new policies of the `changed` volumes against the services as they would be after a failed release.

    A policy applies at once, and no rollback undoes it. If it ruled out the stable revision, a failed release would
    leave nothing that can run (decision 97).
    """
    services = after.all(Service)
    unproven_stacks = {each.stack_id for each in services if _is_lasting(each) and not is_stable(each)}
    failed = PendingState(after)
    for service in services:
        stored = before.get(Service, service.id) or service
        # A pruned service that stops first is gone, but the rollback of its stack would create it again.
        may_return = not stored.pending_delete and service.stack_id in unproven_stacks
        if service.pending_delete and not may_return:
            continue
        if has_fallback(service) or not _is_lasting(service):
            restored = without_new_revision(service) if has_fallback(service) else copy_of(service)
            restored.pending_delete = restored.is_pending_removal = False
            failed.set(Service, service.id, restored)
    try:
        for service in filter(_is_lasting, _services_that_mount(failed, changed)):
            _check_service(failed, service, what)
        check_fencing(before, failed, what)
    except FailedPrecondition as error:
        why = (
            "the stable revisions must keep working if this release fails, "
            f"and the volume's new settings would rule one out: {error.why}"
        )
        advice = "deploy the services first, and change the volume's x-orch keys once that release has succeeded"
        raise FailedPrecondition(what, why, advice) from error


def _services_that_mount(reader: StoreReader, volumes: Collection[str]) -> list[Service]:
    services = reader.all(Service) if volumes else []
    return [service for service in services if any(name in volumes for name, _ in _mounts(service.spec))]


def _is_lasting(service: Service) -> bool:
    return not service.pending_delete and not service.is_pending_removal


def _check_change(reader: StoreReader, record: Volume, volumes: list[str], what: str) -> None:
    old = policies_of(reader, name_of(record))
    if record.spec.HasField("backup") and not old.HasField("backup") and settings_of(reader) is None:
        why = f"volume {name_of(record)} asks for a backup, and the cluster has no backup target"
        raise FailedPrecondition(what, why, "an administrator sets one with: orch backup target set URL")
    if record.spec.HasField("failover") and not old.HasField("failover"):
        check_new_failover(reader, record, what)
    if is_protected(old) or not is_protected(record.spec):
        return
    for volume in volumes:
        nodes = sorted(node_name(reader, copy.node_id) for copy in copies_of(reader, volume) if copy.state == CURRENT)
        if len(nodes) > 1:
            noun = protection_noun(record.spec)
            why = f"volume {volume} has separate copies on {', '.join(nodes)}, and {noun} would contain only one"
            advice = (
                f"give each replica its own volume with {SLOT} in the name, "
                f"or scale down and remove the other copies: orch volume rm --node NODE {volume}"
            )
            raise FailedPrecondition(what, why, advice)


def _check_mounting_service(reader: StoreReader, service: Service, what: str) -> None:
    for name, mount in _mounts(service.spec):
        policies = policies_of(reader, name)
        has_driver = bool(mount.volume.driver.options) or not is_local_driver(mount.volume.driver.name)
        if is_protected(policies) and is_global(service):
            why, advice = "is global, so each node would have its own copy", "make it replicated"
        elif is_protected(policies) and service.spec.task.placement.ignore_volume_location:
            why, advice = "has x-orch.volume: any, so it would leave the data behind", "remove that setting"
        elif has_policy(policies) and has_driver:
            why, advice = "mounts it with a driver or driver_opts", "remove those"
        else:
            continue
        noun = protection_noun(policies)
        why = f"volume {name} has {noun}, but {mention(service.spec)} {why}"
        raise FailedPrecondition(what, why, f"{advice}, or use a volume without {noun}")


def _check_group(reader: StoreReader, service: Service, what: str) -> None:
    """Checks that either all or none of the named volumes of a service and its pod have a standby.

    Otherwise a failover would leave some of the pod's data behind. Standalone containers are exempt, because no
    failover takes them along.
    """
    members = list(filter(_is_lasting, pod_services(reader, service)))
    if all(map(is_standalone, members)):
        return
    names = {record_name(source) for member in members for source in volume_sources(member.spec.task)}
    covered = sorted(name for name in names if policies_of(reader, name).standby_ms)
    if covered and (missing := ", ".join(sorted(names.difference(covered)))):
        why = (
            f"volume {covered[0]} has a standby, but {mention(service.spec)} or its pod also mounts {missing}, "
            "which a failover would leave behind"
        )
        advice = f"give {missing} a standby too, or use an anonymous volume or a tmpfs for data that may be lost"
        raise FailedPrecondition(what, why, advice)


def _mounts(spec: ServiceSpec) -> Iterator[tuple[str, Mount]]:
    for mount in spec.task.container.mounts:
        if mount.type == MOUNT_TYPE_VOLUME:
            yield record_name(mount.source), mount


# ---- the labels, for Docker's clients ----------------------------------------------------------------


def policy_labels(spec: ServiceSpec) -> dict[str, dict[str, str]]:
    """Returns the policy labels on a service's volume mounts, as {volume name: {label: value}}.

    ``docker stack deploy`` sends volumes only as parts of mounts, so these labels are how it sets a volume's policies.
    """
    found: dict[str, dict[str, str]] = {}
    for name, mount in _mounts(spec):
        for label in POLICY_LABELS.keys() & mount.volume.labels.keys():
            found.setdefault(name, {})[label] = mount.volume.labels[label]
    return found


def drop_policy_labels(spec: ServiceSpec) -> None:
    """Removes the policy labels from a service's volume mounts, so that a policy change does not replace its tasks."""
    for _, mount in _mounts(spec):
        for label in POLICY_LABELS.keys() & mount.volume.labels.keys():
            del mount.volume.labels[label]


def write_policy_labels(
    transaction: Transaction, labels: Mapping[str, Mapping[str, str]], ids: IdSource, what: str
) -> list[str]:
    """Creates or updates Volume objects with the policies that mount labels ask for, and returns warnings.

    `labels` has the form that `policy_labels` returns. The caller must own these volumes.

    Raises:
        OrchError: a label is invalid, or `check_policies` rejects a policy.
    """
    records = []
    for name, texts in labels.items():
        stored = next(iter(transaction.find(Volume, name=name)), None)
        record = copy_of(stored) if stored else Volume(id=ids.new(), team=owner_by_name(transaction, Volume, name))
        record.spec.annotations.name = name
        for label, text in texts.items():
            policy = POLICY_LABELS[label]
            try:
                policy.set(record.spec, policy.syntax.parse(text))
            except ValueError as error:
                raise InvalidArgument(what, f"the label {label} of volume {name} is not valid: {error}") from error
        if record == stored or (stored is None and not has_policy(record.spec)):
            continue
        if problem := next(iter(validation.volume(record.spec)), ""):
            raise InvalidArgument(what, problem)
        records.append(record)
    check_policies(transaction, records, what)
    warnings = policy_warnings(transaction, records)
    volumes = volumes_by_record(transaction, records)
    new = (record for record in records if transaction.get(Volume, record.id) is None)
    for name in {record.team: name_of(record) for record in new if not volumes[name_of(record)]}.values():
        require_room(transaction, name, what)  # This counts all of a team's copies, so one call per team is enough.
    for record in records:
        if transaction.get(Volume, record.id) is None:
            transaction.create(record)
        else:
            transaction.update(record)
    return warnings
