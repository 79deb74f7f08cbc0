"""Computes a deploy's changes to the parts of a stack other than services: networks, secrets, configs, volumes."""

import copy
import hashlib
import hmac
import shlex
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from orch_manager.admission.neighbours import check_team_subnets
from orch_manager.clock import IdSource
from orch_manager.ipam.addresses import AllocationError
from orch_manager.ipam.planning import SubnetPlan
from orch_manager.stacks import pruning
from orch_manager.stacks.changes import field_changes
from orch_manager.stacks.snapshots import content_ids
from orch_manager.state.owners import owner_by_name
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import current_copies, lost_copies
from orch_manager.state.volumes.options import with_passwords
from orch_manager.store.access_rules import AccessRulesByHost
from orch_manager.store.schema import SCHEMA, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import ADMINISTRATORS, describe_owner
from orch_model.ingress.route_secrets import route_secrets, route_with_secret
from orch_model.labels import SUPERSEDED_LABEL, is_shipped_file
from orch_model.network.new_networks import new_network, with_stored_defaults
from orch_model.services.secret_variables import secret_references
from orch_model.volumes.policies import POLICIES, SLOT, record_name
from orch_proto.control_pb2 import ChangeKind, Grant, ObjectChange
from orch_proto.objects_pb2 import (
    Config,
    Network,
    Node,
    Secret,
    Stack,
    StackRelease,
    Volume,
)
from orch_proto.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec, StackSpec, VolumeSpec
from orch_rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound


@dataclass(slots=True)
class Deployment:
    """The computed result of a deploy: the objects to write, in order, and the changes and warnings to report."""

    stack_id: str
    release: int
    #: The team that owns the stack and all its objects, or `ADMINISTRATORS`.
    team: str = ADMINISTRATORS
    creates: list[StoreObject] = field(default_factory=list)
    updates: list[StoreObject] = field(default_factory=list)
    changes: list[ObjectChange] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    grants: list[Grant] = field(default_factory=list)
    #: The number of the last successful release before this deploy, or 0 if there is none.
    last_successful_release: int = 0
    #: The access rules that the deploy declares, by host, to be copied to `Transaction.declared_access_rules`.
    access_rules: AccessRulesByHost = field(default_factory=dict)

    @property
    def changed(self) -> bool:
        """Whether the deploy writes anything."""
        return bool(self.creates or self.updates)

    def note(self, kind: ChangeKind.ValueType, item: StoreObject, fields: Iterable[Any] = ()) -> None:
        """Adds an entry for an object to `changes`, the list that the user sees. It does not schedule a write."""
        schema = SCHEMA[type(item)]
        name = item.annotations.name if isinstance(item, Stack) else item.spec.annotations.name  # type: ignore[union-attr]
        self.changes.append(ObjectChange(change=kind, kind=schema.number, id=item.id, name=name, fields=fields))


class StackParts:
    """Adds the changes to a stack's networks, secrets, configs and volumes to a `Deployment`.

    `DeploymentPlanner` explains the arguments and the errors.
    """

    def __init__(
        self,
        reader: StoreReader,
        spec: StackSpec,
        result: Deployment,
        *,
        ids: IdSource,
        restored: StackRelease | None,
        running: Mapping[str, ServiceSpec],
        what: str,
    ) -> None:
        self._reader = reader
        self._spec = spec
        self._result = result
        self._ids = ids
        self._restored = restored
        #: For an edit, the IDs of the secrets and configs that each service uses now, by their kind and name.
        self._running = {name: _used_contents(spec) for name, spec in running.items()}
        self._what = what
        self._subnets = SubnetPlan(reader)
        #: The IDs of the networks, secrets and configs that the stack's services may use, by name.
        self.networks: dict[str, str] = {}
        self._secrets: dict[str, str] = {}
        self._configs: dict[str, str] = {}
        #: The specs of the networks that the deploy creates, by ID.
        self.new_networks: dict[str, NetworkSpec] = {}
        #: The networks for which the file has added or removed a setting that only confirms their state, such as
        #: ``enable_ipv6: false``. They must be written, but do not count as a change to the stack.
        self.confirmed_networks: list[Network] = []

    def deploy(self) -> None:
        """Adds the writes for the stack's networks, secrets, configs and volumes to the deployment.

        Objects that are declared external are only looked up.
        """
        self._resolve_externals()
        for network in self._spec.networks:
            self._network(network)
        for secret in self._spec.secrets:
            self._content(Secret, secret, self._secrets)
        for config in self._spec.configs:
            self._content(Config, config, self._configs)
        for volume in (*self._spec.volumes, *self._slot_volumes_without_policy()):
            self._volume(volume)

    def _resolve_externals(self) -> None:
        externals: tuple[tuple[Any, Iterable[str], dict[str, str]], ...] = (
            (Network, self._spec.external_networks, self.networks),
            (Secret, self._spec.external_secrets, self._secrets),
            (Config, self._spec.external_configs, self._configs),
        )
        for kind, names, known in externals:
            label = SCHEMA[kind].label
            for name in names:
                found = next(iter(self._reader.find(kind, name=name)), None)
                if found is None or pruning.is_marked(found):
                    content = " FILE" if kind in (Secret, Config) else ""
                    advice = f"create it first: orch {label} create {shlex.quote(name)}{content}"
                    why = f"{label} {name} is declared external and does not exist"
                    route = route_with_secret(self._spec, name) if kind is Secret else ""
                    raise NotFound(self._what, why, advice, route=route)
                known[name] = found.id

    def own(self, kind: Any, name: str) -> Any:
        """Returns this stack's object of a kind with the given name, or None if the name is free.

        If an object outside the stack has the name but is marked for deletion, the deployment renames that object to
        free the name.

        Raises:
            AlreadyExists: the name belongs to an object outside this stack.
        """
        found = next(iter(self._reader.find(kind, name=name)), None)
        if found is None or found.stack_id == self._result.stack_id:
            return found
        if pruning.is_marked(found):
            self._result.updates.append(pruning.renamed(found))
            return None
        owner = self._reader.get(Stack, found.stack_id)
        owner_text = f"stack {owner.annotations.name}" if owner is not None else "no stack"
        label = SCHEMA[kind].label
        reason = f"{label} {name} exists and belongs to {owner_text}"
        raise AlreadyExists(self._what, reason, f"rename it, declare it external, or remove that {label} first")

    def _create_network(self, requested: NetworkSpec) -> None:
        decided = new_network(requested, self._reader.all(Node))
        spec = decided.spec
        try:
            self._subnets.take(spec)
        except AllocationError as error:
            reason = f"network {spec.annotations.name}: {error}"
            raise FailedPrecondition(self._what, reason, error.advice) from error
        check_team_subnets(self._reader, self._result.team, spec, self._what)
        new = Network(id=self._ids.new(), spec=spec, stack_id=self._result.stack_id, team=self._result.team)
        self.new_networks[new.id] = spec
        self.networks[spec.annotations.name] = new.id
        self._result.creates.append(new)
        self._result.note(ChangeKind.CHANGE_KIND_CREATE, new)
        self._result.changes[-1].remark = decided.remark
        self._result.warnings += decided.warnings

    def _network(self, requested: NetworkSpec) -> None:
        current: Network | None = self.own(Network, requested.annotations.name)
        if current is None:
            self._create_network(requested)
            return
        spec = with_stored_defaults(requested, current.spec)
        self.networks[spec.annotations.name] = current.id
        differing = field_changes(current.spec, spec)
        fixed = [change.path for change in differing if not change.path.startswith("labels.")]
        if fixed:
            self._result.warnings.append(
                f"network {spec.annotations.name} is unchanged: {', '.join(fixed)} of a network cannot "
                "change; remove the stack first to recreate it"
            )
            spec = current.spec
            differing = []
        edited = copy_of(current)
        edited.spec.CopyFrom(spec)
        if differing or current.pending_delete:
            edited.pending_delete = False  # The network may have been pruned by a deploy that then failed.
            self._result.updates.append(edited)
            self._result.note(ChangeKind.CHANGE_KIND_UPDATE, edited, differing)
            return
        if _choices(spec) != _choices(current.spec):
            self.confirmed_networks.append(edited)
        self._result.note(ChangeKind.CHANGE_KIND_NONE, current)

    def _content(self, kind: Any, spec: SecretSpec | ConfigSpec, known: dict[str, str]) -> None:
        """Adds a secret or config to the deployment, and records its ID in `known` under its name.

        The content is immutable, so new content creates a new object that takes over the name, and the old object is
        renamed.
        """
        name = spec.annotations.name
        current: Any = self.own(kind, name)
        if self._restored is not None:
            known[name] = self._restore_content(kind, spec, current, content_ids(self._restored, kind)[name])
            return
        is_kept = self._is_kept(kind, name)
        in_use = [used[kind, name] for used in self._running.values() if (kind, name) in used]
        if is_kept and in_use and (current is None or current.id not in in_use or pruning.is_marked(current)):
            # The name has stayed with the content of a release that has failed.
            known[name] = self._restore_content(kind, spec, current, in_use[0])
            return
        if is_kept and (current is None or current.spec.templated != spec.templated):
            why = "has no stored content to keep" if current is None else "needs its content for a new template_driver"
            raise FailedPrecondition(self._what, f"{SCHEMA[kind].label} {name} {why}", "deploy it with orch deploy")
        has_same_data = is_kept or (current is not None and hmac.compare_digest(current.spec.data, spec.data))
        if has_same_data and current.spec.templated == spec.templated:
            known[name] = current.id
            if current.spec.annotations != spec.annotations:
                edited = copy_of(current)
                edited.spec.annotations.CopyFrom(spec.annotations)
                self._result.updates.append(edited)
                self._result.note(ChangeKind.CHANGE_KIND_UPDATE, edited, field_changes(current.spec, edited.spec))
            else:
                self._result.note(ChangeKind.CHANGE_KIND_NONE, current)
            return
        new = kind(id=self._ids.new(), spec=spec, stack_id=self._result.stack_id, team=self._result.team)
        if kind is Config:
            new.content_digest = hashlib.sha256(spec.data).hexdigest()
        known[name] = new.id
        if current is not None:
            self._supersede(current, new.id)
        self._result.creates.append(new)
        change = ChangeKind.CHANGE_KIND_CREATE if current is None else ChangeKind.CHANGE_KIND_REPLACE
        self._result.note(change, new)

    def _is_kept(self, kind: Any, name: str) -> bool:
        kept = {Secret: self._spec.kept_secrets, Config: self._spec.kept_configs}
        return name in kept.get(kind, ())

    def _supersede(self, current: Secret | Config, successor_id: str) -> None:
        superseded = pruning.renamed(current)
        superseded.spec.annotations.labels[SUPERSEDED_LABEL] = successor_id
        self._result.updates.append(superseded)

    def _restore_content(self, kind: Any, spec: SecretSpec | ConfigSpec, current: Any, object_id: str) -> str:
        """For a rollback or an edit, gives an earlier secret or config its name back, and returns its ID.

        The object was kept under another name. Its ID does not change, so tasks that still use it keep running.

        Raises:
            FailedPrecondition: the object has been removed.
        """
        kept: Any = self._reader.get(kind, object_id)
        if kept is None or kept.stack_id != self._result.stack_id:
            reason = f"the {SCHEMA[kind].label} {spec.annotations.name} of that release has been removed"
            raise FailedPrecondition(self._what, reason, "deploy the earlier stack file instead")
        if kept.spec.annotations == spec.annotations:
            self._result.note(ChangeKind.CHANGE_KIND_NONE, kept)
            return object_id
        is_replaced = current is not None and current.id != object_id
        if is_replaced:
            self._supersede(current, object_id)
        edited = copy_of(kept)
        edited.spec.annotations.CopyFrom(spec.annotations)
        self._result.updates.append(edited)
        self._result.note(ChangeKind.CHANGE_KIND_REPLACE if is_replaced else ChangeKind.CHANGE_KIND_UPDATE, edited)
        return object_id

    def _slot_volumes_without_policy(self) -> list[VolumeSpec]:
        """Returns policy-free specs for the stack's stored per-slot volumes that the request mounts but omits.

        A per-slot volume has ``{{.Task.Slot}}`` in its name. A request lists such a volume only if it has a policy,
        such as a backup, so deploying these specs clears the policies that were removed from the file.
        """
        mounted = {record_name(mount.source) for each in self._spec.services for mount in each.task.container.mounts}
        unlisted = mounted - {volume.annotations.name for volume in self._spec.volumes}
        stored = (item.spec.annotations for item in self._reader.find(Volume, stack_id=self._result.stack_id))
        return [VolumeSpec(annotations=each) for each in stored if SLOT in each.name and each.name in unlisted]

    def _with_policies(self, spec: VolumeSpec, stored: VolumeSpec) -> VolumeSpec:
        """Returns the volume spec to store, and warns about changes to its policies, such as backups.

        A deploy uses `spec` as it is. A rollback keeps the `stored` policies, because earlier policies could end the
        volume's backups, or forget existing ones.
        """
        name = spec.annotations.name
        if self._restored is None:
            if stored.HasField("backup") and not spec.HasField("backup"):
                self._result.warnings.append(f"volume {name} is no longer backed up: the file has no x-orch.backup")
            return spec
        kept = copy.deepcopy(spec)
        for policy in POLICIES:
            if policy.get(spec) != policy.get(stored):
                state = f"stays without {policy.noun}"
                if policy.is_set(stored):
                    state = f"keeps its present x-orch.{policy.name}"
                self._result.warnings.append(f"volume {name} {state}: only a deploy changes that")
                policy.set(kept, policy.get(stored))
        return kept

    def _volume(self, spec: Any) -> None:
        """Adds a volume to the deployment. An existing volume without a stack is adopted, which preserves its data."""
        found = next(iter(self._reader.find(Volume, name=spec.annotations.name)), None)
        if found is not None and found.stack_id not in ("", self._result.stack_id):
            # This raises AlreadyExists, because the volume belongs to another stack.
            self.own(Volume, spec.annotations.name)
        owner = owner_by_name(self._reader, Volume, spec.annotations.name)
        if owner != self._result.team:
            why = (
                f"volume {spec.annotations.name} belongs to {describe_owner(owner)}, "
                f"and the stack to {describe_owner(self._result.team)}"
            )
            advice = "give it another name" + ("" if self._result.team else ", or declare it external")
            raise FailedPrecondition(self._what, why, advice)
        spec = with_passwords(spec, (found or Volume()).spec)
        spec = self._with_policies(spec, (found or Volume()).spec)
        if found is None:
            new = Volume(id=self._ids.new(), spec=spec, stack_id=self._result.stack_id, team=self._result.team)
            self._result.creates.append(new)
            # A volume that has data but no record is adopted, and must not be reported as new.
            exists = current_copies(self._reader, name_of(new)) or lost_copies(self._reader, name_of(new))
            self._result.note(ChangeKind.CHANGE_KIND_UPDATE if exists else ChangeKind.CHANGE_KIND_CREATE, new)
        elif found.spec != spec or found.stack_id != self._result.stack_id:
            edited = copy_of(found)
            edited.spec.CopyFrom(spec)
            edited.stack_id = self._result.stack_id
            self._result.updates.append(edited)
            self._result.note(ChangeKind.CHANGE_KIND_UPDATE, edited, field_changes(found.spec, spec))
        else:
            self._result.note(ChangeKind.CHANGE_KIND_NONE, found)

    def find_declared(self, service: str, kind: Any, object_id: str, name: str) -> tuple[str, str]:
        """Resolves a service's reference to a network, secret or config, and returns the object's ID and name.

        A stack's services may use only what the stack declares. A rollback keeps the release's own `object_id` if that
        object still exists. In an edit, a service keeps the content that it uses, unless the request has new content.

        Raises:
            InvalidArgument: the stack does not declare the name.
        """
        known = {Network: self.networks, Secret: self._secrets, Config: self._configs}[kind]
        if name not in known:
            label = SCHEMA[kind].label
            reason = f"service {service} uses {label} {name}, which the stack does not declare"
            advice = f"declare it under {label}s, or as external"
            # A label that defines routes needs the full name, with the stack's prefix.
            if (full_name := f"{self._spec.name}_{name}") in known:
                advice = f"write its full name, {full_name}"
            raise InvalidArgument(self._what, reason, advice)
        if self._is_kept(kind, name):
            return self._running.get(service, {}).get((kind, name), known[name]), name
        if self._restored is None or not object_id or object_id == known[name]:
            return known[name], name
        used: Any = self._reader.get(kind, object_id)
        if used is not None and not pruning.is_marked(used):
            return object_id, name  # The service used older content than the rest of that release.
        label = SCHEMA[kind].label
        self._result.warnings.append(f"service {service} gets the current {label} {name}: the earlier one is gone")
        return known[name], name

    def prune_shipped_files(self, kept_service_ids: Collection[str]) -> None:
        """Marks for deletion the secrets of the shipped files that are no longer mounted.

        Every deploy does this, because the user never declared these secrets and would not think of pruning them.
        """
        stack_id = self._result.stack_id
        shipped = [item for item in self._reader.find(Secret, stack_id=stack_id) if is_shipped_file(item)]
        if marked := list(pruning.marked_contents(shipped, self._secrets)):
            dependents = pruning.outside_dependents(self._reader, stack_id, kept_service_ids)
            for item in marked:
                if item.id not in dependents:
                    self._result.updates.append(item)
                    self._result.note(ChangeKind.CHANGE_KIND_REMOVE, item)

    def prune(self, kept_service_ids: Collection[str]) -> None:
        """Marks for deletion the stack's networks, secrets and configs that are no longer in the stack file.

        An object gets a warning instead if a service outside the stack, or one of `kept_service_ids`, still uses it.
        """
        stack_id = self._result.stack_id
        dependents = pruning.outside_dependents(self._reader, stack_id, kept_service_ids)
        marked: list[Network | Secret | Config] = [
            *pruning.marked_networks(self._reader, stack_id, self.networks),
            *pruning.marked_contents(self._reader.find(Secret, stack_id=stack_id), self._secrets),
            *pruning.marked_contents(self._reader.find(Config, stack_id=stack_id), self._configs),
        ]
        for item in marked:
            if item.id in dependents:
                what = f"{SCHEMA[type(item)].label} {item.spec.annotations.name}"
                self._result.warnings.append(f"{what} is not removed: {dependents[item.id]} uses it")
            else:
                self._result.updates.append(item)
                self._result.note(ChangeKind.CHANGE_KIND_REMOVE, item)


def _used_contents(spec: ServiceSpec) -> dict[tuple[Any, str], str]:
    """Returns the IDs of the secrets and configs that a service uses, by their kind and name."""
    container = spec.task.container
    return {
        **{(Secret, use.secret_name): use.secret_id for use in secret_references(container)},
        **{(Secret, use.name): use.id for use in route_secrets(spec.endpoint.routes)},
        **{(Config, use.config_name): use.config_id for use in container.configs},
    }


def _choices(spec: NetworkSpec) -> tuple[bool, ...]:
    """Returns the fields that say whether the user or the cluster has chosen a network's encryption and IPv6."""
    return spec.disable_encryption, spec.disable_ipv6, spec.has_ipv6_by_default
