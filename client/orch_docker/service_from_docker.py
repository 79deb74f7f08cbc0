"""Converts Docker's service JSON to an orch spec, preserving the stored fields that Docker's format cannot express."""

import copy
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from orch_docker.documents import Document
from orch_docker.fields import read_fields
from orch_docker.merging import apply_changes
from orch_docker.networks import INGRESS, LOCAL_NETWORKS
from orch_docker.service_fields import SERVICE, TASK
from orch_docker.service_to_docker import service_spec_document, with_defaults
from orch_model.ingress.parsing import tcp_targets
from orch_model.ingress.syntax import route_name
from orch_model.labels import IMAGE_LABEL, NAMESPACE_LABEL
from orch_model.network.published_ports import is_wildcard
from orch_model.services.container_settings import LOG_DRIVERS, SUPPORTED_LOG_OPTIONS, is_supported_log_option
from orch_model.services.pods import sidecar_target
from orch_model.services.port_checks import has_port_check, set_port_check
from orch_model.x_orch_settings import SETTINGS, Setting, ignored_labels, old_labels
from orch_proto import defaults
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec

_PREDEFINED: Final = {
    reference: network.spec.annotations.name
    for network in (INGRESS, *LOCAL_NETWORKS.values())
    for reference in (network.id, network.spec.annotations.name)
}


def read_service_spec(
    body: Document, stored: ServiceSpec | None = None, networks: Iterable[Network] = ()
) -> tuple[ServiceSpec, list[str]]:
    """Converts a Docker request to create or update a service into (orch's spec, warnings for the client).

    Args:
        body: the whole spec in Docker's format.
        stored: the current spec for an update, or None for a new service. Fields that the client did not change or
            could not see are preserved.
        networks: the cluster's networks, to recognise an existing attachment that the client refers to by name.

    Raises:
        InvalidDocumentError: A field is malformed or unsupported.
    """
    network_ids = {network.spec.annotations.name: network.id for network in networks}
    sent = _parse(body, network_ids)
    warnings = [*_drop_log_settings(sent.task), *_ignored_fields(body.child("TaskTemplate"))]
    if stored is None:
        _mark_image_platforms(sent, ServiceSpec())
        return sent, [*warnings, *_apply_labels(body, sent, ServiceSpec())]
    # A client that read the spec with insertDefaults sends the defaults back, which must not count as a change.
    document = service_spec_document(stored, insert_defaults=sent == with_defaults(sent))
    seen = _parse(Document(document), network_ids)
    sent.annotations.name = sent.annotations.name or stored.annotations.name
    if _is_sidecar_from_file(stored, sent, network_ids):
        del sent.task.networks[:]
        sent.mode.CopyFrom(seen.mode)
        name = stored.annotations.name
        target = sidecar_target(stored.task)
        warnings.append(f"service {name} stays in the pod of {target}: only `orch deploy` can change network_mode")
    spec = copy.deepcopy(stored)
    apply_changes(spec, seen, sent)
    if spec.task.container.healthcheck.test:  # A new test command replaces an HTTP or TCP check, and NONE disables it.
        set_port_check(spec.task.container.healthcheck, "")
    if sent.mode.WhichOneof("mode") != seen.mode.WhichOneof("mode"):
        spec.mode.CopyFrom(sent.mode)
    _update_pin(spec.task, seen.task, sent.task)
    _mark_image_platforms(spec, stored)
    return spec, [*warnings, *_lost_addresses(spec, stored), *_apply_labels(body, spec, stored)]


def _lost_addresses(spec: ServiceSpec, stored: ServiceSpec) -> Iterator[str]:
    """Yields warnings if an update replaces a port bound to a specific address with ports published on all addresses.

    Docker's service format has no field for a port's address, so the user may not notice that the port has become
    public.
    """
    before, after = stored.endpoint.ports, spec.endpoint.ports
    limited = Counter(port.host_ip for port in before if not is_wildcard(port.host_ip))
    lost = limited - Counter(port.host_ip for port in after)
    if not lost:
        return
    for port in after:
        if not port.host_ip and port not in before:
            yield (
                f"the new port for {port.target_port} is published on all addresses, but the removed one was only on "
                f"{', '.join(lost)}: to limit it, set its address in the stack file and run `orch deploy`"
            )


def _is_sidecar_from_file(stored: ServiceSpec, sent: ServiceSpec, network_ids: Mapping[str, str]) -> bool:
    """Returns whether an update looks like ``docker stack deploy`` redeploying a sidecar from its stack file.

    That command drops the sidecar's ``network_mode`` and attaches it to the stack's default network instead. The update
    is recognised by having exactly that one attachment.
    """
    stack = stored.annotations.labels.get(NAMESPACE_LABEL, "")
    default = (network_ids.get(f"{stack}_default"), [stored.annotations.name.removeprefix(f"{stack}_")])
    networks = [(item.target, list(item.aliases)) for item in sent.task.networks]
    return bool(sidecar_target(stored.task)) and networks == [default]


def _apply_labels(body: Document, spec: ServiceSpec, stored: ServiceSpec) -> Iterator[str]:
    """Updates the ``x-orch`` settings in `spec` whose equivalent labels were added, changed or removed since `stored`.

    Docker clients cannot send ``x-orch`` settings, so they use these labels instead.

    Yields:
        Warnings for the client.

    Raises:
        InvalidDocumentError: A label is invalid, or has an old name or key.
    """
    for old in old_labels(spec):
        raise body.error("Labels", f"{old.name}: {old.problem}")
    for setting in SETTINGS.values():
        if _must_apply_label(setting, spec, stored):
            text = spec.annotations.labels.get(setting.label, "")
            try:
                setting.set_from_text(spec, text)
            except ValueError as error:
                raise body.error("Labels", f"{setting.label}={text}: {error}") from error
    _keep_access_rules(spec, stored)
    yield from ignored_labels(spec)
    kept = set(map(route_name, spec.endpoint.routes))
    for name in map(route_name, stored.endpoint.routes):
        if name not in kept:
            yield f"{name} is no longer routed to this service: the label {SETTINGS['routes'].label} does not list it"


def _keep_access_rules(spec: ServiceSpec, stored: ServiceSpec) -> None:
    """Copies the access rules of the `stored` routes to the same routes in `spec`, unless the routes label has changed.

    An unchanged label may still have been parsed again. After a rollback, that label is out of date, so it must not
    replace the access rules that are in force.
    """
    label = SETTINGS["routes"].label
    if spec.annotations.labels.get(label) != stored.annotations.labels.get(label):
        return
    rules_by_route = {
        route_name(route): route.access_rules for route in stored.endpoint.routes if route.HasField("access_rules")
    }
    for route in spec.endpoint.routes:
        if route_name(route) in rules_by_route:
            route.access_rules.CopyFrom(rules_by_route[route_name(route)])


def _must_apply_label(setting: Setting, spec: ServiceSpec, stored: ServiceSpec) -> bool:
    """Returns whether an update must set an ``x-orch`` setting from its label, or clear it if the label is gone.

    This is mainly the case if the label was added, changed or removed. Otherwise the setting keeps its stored value,
    whether that came from a label or from a stack file.
    """
    labels, stored_labels = spec.annotations.labels, stored.annotations.labels
    text = labels.get(setting.label)
    if setting.name == "max_concurrent" and setting.value(spec) != setting.value(stored):
        # Docker's format has its own field for this setting, which `docker stack deploy` always fills in. The field
        # applies only if there is no label.
        return bool(text)
    if text != stored_labels.get(setting.label):
        return True
    if text and setting.name == "routes":
        # A route without a port uses the published port's target, so parse the label again if there is a new target.
        return bool(tcp_targets(spec.endpoint.ports) - tcp_targets(stored.endpoint.ports))
    if text and setting.name == "healthcheck":
        # Each deploy resends the file's healthcheck test, which has just replaced the label's check, so restore it.
        return not has_port_check(spec.task.container.healthcheck)
    return False


def _mark_image_platforms(spec: ServiceSpec, stored: ServiceSpec) -> None:
    """Marks a stack service's changed placement platforms as derived from its image, not chosen by the user.

    ``docker stack deploy`` cannot select a platform, so any platforms that it sends come from the image.
    """
    placement = spec.task.placement
    if IMAGE_LABEL in spec.annotations.labels and placement.platforms != stored.task.placement.platforms:
        placement.platforms_from_image = True


def _update_pin(task: TaskSpec, seen: TaskSpec, sent: TaskSpec) -> None:
    """Replaces a task spec's image and pinned digest with what the client sent, if the client changed the image.

    This drops the old image's pin. As in Swarm, a forced update also drops the pin of a local image, so that a rebuilt
    image is picked up.
    """
    old, new = seen.container, sent.container
    is_forced = seen.force_update != sent.force_update and "@" not in task.container.image_digest
    if is_forced or (old.image, old.image_digest) != (new.image, new.image_digest):
        task.container.image = new.image
        task.container.image_digest = new.image_digest


def _parse(body: Document, network_ids: Mapping[str, str]) -> ServiceSpec:
    spec = ServiceSpec()
    spec.annotations.name = body.text("Name")
    spec.annotations.labels.update(body.mapping("Labels"))
    read_fields(SERVICE, body, spec)
    _resolve_networks(body, spec, network_ids)
    return spec


def _resolve_networks(body: Document, spec: ServiceSpec, network_ids: Mapping[str, str]) -> None:
    """Replaces the network names in a spec's attachments with IDs, and handles Docker's predefined networks.

    An attachment to ``host`` or ``none`` becomes the container's network mode, and an attachment to ``bridge`` is
    dropped.

    Raises:
        InvalidDocumentError: The service joins ``ingress``, or combines ``host`` or ``none`` with other networks.
    """
    attachments = spec.task.networks
    if not attachments:  # Before API 1.44, Networks could also be at the top level of the spec, next to TaskTemplate.
        read_fields(tuple(field for field in TASK if field.key == "Networks"), body, spec.task)
    for attachment in [item for item in attachments if _PREDEFINED.get(item.target) == "bridge"]:
        attachments.remove(attachment)
    for attachment in list(attachments):
        attachment.target = network_ids.get(attachment.target, attachment.target)
        if name := _PREDEFINED.get(attachment.target):
            if name not in {"host", "none"}:
                raise body.error("Networks", f"services cannot join the network {name}: remove it, or create your own")
            if len(attachments) > 1:
                raise body.error("Networks", f"the network {name} cannot be combined with others")
            spec.task.container.namespaces.network = name
            del attachments[:]


def _drop_log_settings(task: TaskSpec) -> Iterator[str]:
    """Replaces an unsupported log driver in a task spec with the default driver, as the stack file loader does.

    Yields a warning for the replaced driver, and for each log option that has no effect.
    """
    if task.log_driver.name not in ("", *LOG_DRIVERS):
        yield f"the log driver {task.log_driver.name!r} is not supported: using {defaults.LOG_DRIVER} instead"
        task.log_driver.Clear()
        task.log_driver.name = defaults.LOG_DRIVER
    for name in sorted(task.log_driver.options):
        if not is_supported_log_option(task.log_driver.name, name):
            yield f"the log option {name!r} has no effect: {SUPPORTED_LOG_OPTIONS}"


def _ignored_fields(task: Document) -> Iterator[str]:
    container = task.child("ContainerSpec")
    if any(map(container.child("Privileges").child("SELinuxContext").text, ("User", "Role", "Type", "Level"))):
        yield "SELinuxContext has no effect: orch sets no SELinux labels"
    if any(_PREDEFINED.get(item.text("Target")) == "bridge" for item in task.children("Networks")):
        yield "the network bridge has no effect: create a network for services that need to reach each other"
    for mount in container.children("Mounts"):
        ignored = list(filter(mount.child("BindOptions").flag, ("ReadOnlyNonRecursive", "ReadOnlyForceRecursive")))
        if "Options" in mount.child("TmpfsOptions"):
            ignored.append("TmpfsOptions.Options")
        yield from (f"{name} of the mount at {mount.text('Target')} has no effect" for name in ignored)
