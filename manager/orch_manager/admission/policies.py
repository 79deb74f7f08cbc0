"""Decides the grants of services, and checks their privileges against the node policies."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from orch_manager.authorization.protection import NodePolicies, stack_label
from orch_manager.state.objects import cluster_rules, copy_spec
from orch_manager.state.queries import name_of
from orch_manager.state.volume_options import inherit_drivers
from orch_manager.store.tables import StoreReader
from orch_model.access import privileges
from orch_model.access.grants import amounts_to_root, fewest_rules, grants_of, rule_for
from orch_model.access.node_policy import DEFAULT_RULES, Rules, how_to_allow, how_to_grant
from orch_model.images.image_mounts import image_mounts
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.features import required_features
from orch_model.services.modes import mention
from orch_model.volumes.drivers import FileSystem, file_system_of, is_local_driver
from orch_proto.control_pb2 import Grant
from orch_proto.objects_pb2 import Network, Node, Service
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec, TaskSpec, VolumeSpec
from orch_rpc.access import is_admin
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, PolicyRefusal


class PolicyCheck:
    """The policy decisions of one request by the current caller.

    Args:
        reader: the state before the request.
        new_networks: the networks that the same request creates, by ID.
    """

    def __init__(self, reader: StoreReader, new_networks: Mapping[str, NetworkSpec]) -> None:
        self._reader = reader
        self._new_networks = new_networks
        self._caller = current_call().caller
        self._policies = NodePolicies(reader)
        self._is_strict = cluster_rules(reader).strict

    def set_grants(
        self, spec: ServiceSpec, current: Service | None, *, from_file: bool, restored: ServiceSpec | None = None
    ) -> None:
        """Replaces the grants in a spec with those that it gets. What the client sent does not count.

        Args:
            spec: edited in place.
            current: the service that it replaces, if any.
            from_file: the caller wrote the whole spec, instead of editing the stored one.
            restored: the earlier spec that this one restores, with its grants.
        """
        spec.task.grants[:] = self._grants(spec, current or Service(), restored, from_file=from_file)

    def _grants(
        self, spec: ServiceSpec, current: Service, restored: ServiceSpec | None, *, from_file: bool
    ) -> list[str]:
        stored = list(current.spec.task.grants)
        if self._policies.missing_grants(self._caller, current.spec.annotations.name):
            return stored  # `Protection.check_writes` refuses any change, once the images have been pinned
        is_unchanged = _comparable(spec.task) == _comparable(current.spec.task)
        if self._is_strict or not is_admin(self._caller):
            is_same_stack = stack_label(spec) == stack_label(current.spec)
            is_same_place = spec.task.placement == current.spec.task.placement
            return stored if is_unchanged and is_same_stack and is_same_place else []
        required = self._required(spec)
        if from_file:
            # A change of grants replaces the tasks, so make none that is not needed.
            granted = grants_of(current.spec.task)
            policies = (policy.with_grants(stack_label(spec), granted) for policy in self._policies.nodes)
            is_enough = is_unchanged and not any(policy.first_refused(required) for policy in policies)
            return stored if is_enough else sorted(set(map(rule_for, required)))
        # Editing, restarting or rolling back what a deployer wrote does not adopt it.
        is_rollback = not is_unchanged and _comparable(spec.task) == _comparable(current.previous_spec.task)
        if restored is not None and is_unchanged:
            return stored
        base = copy_spec(restored or (current.previous_spec if is_rollback else current.spec))
        with suppress(InvalidArgument):
            inherit_drivers(self._reader, base.task.container)  # a deployer may have given its volumes options since
        ungranted = set(map(rule_for, self._required(base))) - set(grants_of(base.task))
        return sorted(set(map(rule_for, required)) - ungranted)

    def check(self, services: Iterable[tuple[ServiceSpec, Service | None]], what: str) -> None:
        """Rejects services that no node allows, because their tasks would stay pending forever.

        Args:
            services: each new spec with its grants, and the service that it replaces.
            what: the first part of the error message.

        Raises:
            PolicyRefusal: it names everything that is missing.
        """
        missing: list[tuple[ServiceSpec, list[str]]] = []
        protected: list[tuple[ServiceSpec, list[str]]] = []
        for spec, current in services:
            if current is None or not (grants := self._policies.missing_grants(self._caller, spec.annotations.name)):
                if refused := self._refused(spec, grants_of(spec.task)):
                    missing.append((spec, refused))
            elif _comparable(spec.task, pins=False) != _comparable(current.spec.task, pins=False):
                protected.append((spec, sorted({*grants, *self._refused(spec, ())})))
        if not missing:
            return
        missing += protected
        needs = "; ".join(
            f"{mention(spec)} asks for {', '.join(fewest_rules(names))}{_causes(spec, names)}"
            for spec, names in missing
        )
        refused = [name for _, names in missing for name in names]
        granted = (policy.with_grants("", refused) for policy in self._policies.nodes)
        if self._is_strict:
            why, advice = "which no node's policy allows, and the policy is strict", how_to_allow(refused)
            if is_admin(self._caller):
                advice = f"to restore your grants, run `orch cluster update --no-strict-policy`; otherwise {advice}"
        elif all(policy.first_refused(refused) for policy in granted):
            why, advice = "and a --deny rule forbids that (see orch cluster policy)", self._how_to_lift(refused)
        else:
            why, advice = "which no node's policy allows", how_to_grant(refused, stack_label(missing[0][0]))
        current_call().privileges = tuple(fewest_rules(refused))
        raise PolicyRefusal(what, f"{needs}, {why}", advice)

    def _how_to_lift(self, refused: list[str]) -> str:
        """Returns the advice for denied privileges. An administrator needs no rule that allows them to everyone."""
        levels = [("cluster update", cluster_rules(self._reader))]
        levels += [(f"node update {name_of(node)}", node.spec.policy) for node in self._reader.all(Node)]
        for command, rules in levels if is_admin(self._caller) else ():
            verdicts = {rule: map(Rules(deny=(privileges.normalize(rule),)).verdict, refused) for rule in rules.deny}
            denying = (rule for rule in rules.deny if False in verdicts[rule])
            if flags := " ".join(f"--policy-rm {shlex.quote(rule)}" for rule in denying):
                return f"leave that out, or remove the rule with `orch {command} {flags}`"
        return how_to_allow(refused)

    def _refused(self, spec: ServiceSpec, grants: Iterable[str]) -> list[str]:
        """Returns what is missing on the node that lacks the least."""
        if not (required := self._required(spec)):
            return []
        policies = (policy.with_grants(stack_label(spec), grants) for policy in self._policies.nodes)
        return min((policy.refused(required) for policy in policies), key=len, default=[])

    def _required(self, spec: ServiceSpec) -> tuple[str, ...]:
        networks = (
            network.spec
            if (network := self._reader.get(Network, item.target))
            else self._new_networks.get(item.target, NetworkSpec())
            for item in spec.task.networks
        )
        return privileges.required_by_container(
            spec.task.container, (need for network in networks for need in required_features(network))
        )


def check_volume(reader: StoreReader, spec: VolumeSpec, stored: VolumeSpec, what: str) -> None:
    """Refuses a deployer's new options that no node allows. An administrator's service would inherit them.

    Raises:
        PolicyRefusal: it names what is missing.
    """
    is_same = (spec.driver_options, is_local_driver(spec.driver)) == (
        stored.driver_options,
        is_local_driver(stored.driver),
    )
    if is_same or not spec.driver_options or not is_local_driver(spec.driver) or is_admin(current_call().caller):
        return
    required = privileges.required_to_mount(FileSystem.parse(spec.driver_options))
    stack = spec.annotations.labels.get(NAMESPACE_LABEL, "")
    policies = (policy.with_grants(stack) for policy in NodePolicies(reader).nodes)
    if refused := min((policy.refused(required) for policy in policies), key=len, default=required):
        why = f"volume {spec.annotations.name} needs {', '.join(refused)}, which no node's policy allows"
        raise PolicyRefusal(what, why, how_to_grant(refused, stack))


def describe_grants(reader: StoreReader, services: Iterable[tuple[ServiceSpec, Service | None]]) -> Iterator[Grant]:
    """Yields the grants of admitted specs that go beyond the default policy, compared with the stored services."""
    if cluster_rules(reader).strict:
        return
    policies = NodePolicies(reader)
    for spec, current in services:
        stored = set(grants_of(current.spec.task) if current else ())
        for privilege in grants_of(spec.task):
            if DEFAULT_RULES.verdict(privilege):
                continue
            is_new, is_root = privilege not in stored, amounts_to_root(privilege)
            without = (policy.with_grants(stack_label(spec)) for policy in policies.nodes)
            yield Grant(
                service=spec.annotations.name,
                privilege=privilege,
                is_new=is_new,
                amounts_to_root=is_root,
                needs_confirmation=is_new and is_root and not all(policy.allows(privilege) for policy in without),
            )


def audit_grants(grants: Iterable[Grant]) -> None:
    """Adds the new ones among the grants of a stored write to the current call's audit record."""
    current_call().privileges = tuple(f"{grant.privilege} for {grant.service}" for grant in grants if grant.is_new)


def _comparable(task: TaskSpec, *, pins: bool = True) -> TaskSpec:
    """Returns a copy without the fields that the manager sets."""
    copied = TaskSpec()
    copied.CopyFrom(task)
    copied.ClearField("grants")
    copied.ClearField("force_update")
    if not pins:
        copied.container.ClearField("image_digest")
        copied.ClearField("placement")
        for mount in image_mounts(copied.container):
            mount.image.digest = ""
    return copied


def _causes(spec: ServiceSpec, names: Iterable[str]) -> str:
    refused = set(names)
    return "".join(
        f" (to mount volume {mount.source} of type {file_system.type})"
        for mount in spec.task.container.mounts
        if (file_system := file_system_of(mount)) and refused.intersection(privileges.required_to_mount(file_system))
    )
