"""Prepares the spec of a single service before the transaction that writes it.

A transaction cannot wait for nodes, so whatever needs their answers happens here: images are pinned to digests, and the
nodes test whether the published ports are free.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from orch_manager.admission.routes import RequestContext
from orch_manager.admission.services import ServiceWrite, admit_services, completed_spec, normalized_to_stored
from orch_manager.admission.standalone import model_of
from orch_manager.admission.volume_policies import (
    drop_policy_labels,
)
from orch_manager.authorization.image_scope import drop_chosen_pins
from orch_manager.authorization.lookup import resolve
from orch_manager.clock import Clock
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.objects.checks import (
    check_name_is_free,
)
from orch_manager.stacks.image_volumes import read_image_volumes
from orch_manager.stacks.images import apply_pins, pins_of, resolve_images
from orch_manager.stacks.platform_lookup import PlatformLookup
from orch_manager.stacks.port_probes import check_host_ports, check_proxy_ports, ports_to_try
from orch_manager.stacks.route_ports import read_exposed_ports, set_route_ports
from orch_manager.stacks.update_defaults import review_inferred_settings
from orch_manager.state.image_platforms import set_platforms
from orch_manager.state.logins import CLUSTER, credentials_for
from orch_manager.state.objects import copy_spec
from orch_manager.state.owners import owner_of_new, stack_label
from orch_manager.state.queries import name_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_model.images.image_mounts import all_images
from orch_model.services.effects import is_same_task_spec
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.specs_pb2 import ServiceSpec


async def prepare_service(
    store: Store,
    calls: NodeCallClient,
    desired: ServiceSpec,
    current: Service | None,
    logins: Sequence[RegistryLogin],
    *,
    what: str,
    clock: Clock,
) -> tuple[ServiceSpec, list[str]]:
    """Completes and checks a service's spec, pins its images, and tests its ports on the nodes.

    `current` is the stored service, or None for a new one. Returns the spec to write, and any warnings.
    """

    def check() -> tuple[ServiceSpec, list[str]]:
        spec = completed_spec(store, desired, current, partial(_find_stored, store))
        drop_policy_labels(spec)
        # Forget the image's platforms, because the client may have changed the pinned digest.
        set_platforms(spec.task, ())
        if current is None:
            check_name_is_free(store, spec, what)
        model = model_of(store, spec, current)
        team = current.team if current else owner_of_new(store, Service, spec)
        if team:
            drop_chosen_pins(spec.task.container, (model or Service()).spec.task.container)
        write = ServiceWrite(copy_spec(normalized_to_stored(spec, current)), current)
        return spec, admit_services(store, [write], what, RequestContext(clock.unix_ms(), team))

    def login(image: str) -> RegistryLogin | None:
        return credentials_for(store, image, owner_id=_login_owner_id(store, spec, current), pending=logins)

    # Fail early on errors that do not depend on images.
    spec, warnings = await in_thread(store, check)
    # If the service already runs this tag from a registry, sending it without a pin requests the newest image.
    pulled = {image: pin for image, pin in pins_of((current or Service()).spec.task).items() if "@" in pin.digest}
    policies = {}
    for source in all_images(spec.task.container):
        default = "always" if source.image in pulled else ""
        policies[source.image] = source.pull_policy or default
    facts = await resolve_images(
        calls,
        policies,
        what=what,
        existing=pins_of(spec.task),
        running=pulled,
        credentials_for=login,
    )
    facts.pins = await PlatformLookup(store, calls, [spec], login).completed(facts.pins)
    apply_pins(facts.pins, spec.task)
    await read_exposed_ports(calls, [spec], facts, what, login)
    set_route_ports(spec, current, facts.pins, what)
    if spec.HasField("inferred"):
        container = spec.task.container
        stored = (current or Service()).spec
        is_changed = not is_same_task_spec(stored, spec)
        volumes = await read_image_volumes(
            calls, {container.image_digest: container.image} if is_changed else {}, login
        )
        review_inferred_settings(spec, stored, volumes)
    await check_proxy_ports(store, calls, [spec], what)
    warnings += await check_host_ports(calls, ports_to_try(store, [spec]), what)
    return spec, facts.warnings + warnings


def _login_owner_id(store: Store, spec: ServiceSpec, current: Service | None) -> str:
    """Returns the ID of the stack or service whose registry logins apply to a service that is being written.

    The result is `CLUSTER` if only the cluster-wide logins apply.
    """
    if stacks := store.find(Stack, name=stack_label(spec)):
        return CLUSTER if stacks[0].pending_delete else stacks[0].id
    if current is None:
        return CLUSTER
    return current.stack_id or current.id


def _find_stored(store: Store, kind: Any, object_id: str, name: str) -> tuple[str, str]:
    found = resolve(store, kind, object_id or name)
    return found.id, name_of(found)
