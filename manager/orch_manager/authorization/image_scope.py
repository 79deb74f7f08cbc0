"""Restricts the members of a team to the image names that belong to the team."""

from orch_manager.state.owners import team_of
from orch_manager.store.tables import StoreReader
from orch_model.access.image_scope import ImageScope, repository_of, tagged_name
from orch_model.images.image_mounts import all_images, image_mounts
from orch_model.images.references import can_pin
from orch_proto.node_pb2 import RelayCall
from orch_proto.specs_pb2 import ContainerSpec
from orch_rpc.caller_categories import is_admin
from orch_rpc.callers import Caller
from orch_rpc.errors import Denial, PermissionDenied
from orch_support.clock import now_unix_ms


def confine_image_call(reader: StoreReader, caller: Caller, call: RelayCall) -> None:
    """Checks that a relay call names an image only with a name that the caller's team may use.

    It also adds the team and its reserved image names to the call, so that the node can check the names in archives and
    builds.

    Raises:
        PermissionDenied: the call assigns an image name that is not the team's.
    """
    scope = ImageScope(caller.team, tuple(team_of(reader, caller.team).reserved_images))
    call.team = scope.team
    call.reserved_images[:] = scope.reserved
    name = call.image_import.reference or call.image_commit.reference or call.image_fetch.reference
    if name and (refusal := scope.refusal(name)):
        raise PermissionDenied(*refusal, denial=Denial.SCOPE)
    if call.HasField("image_fetch") and not is_admin(caller):
        # A future timestamp would take precedence over an admin's later builds.
        call.image_fetch.tagged_at_unix_ms = min(call.image_fetch.tagged_at_unix_ms, now_unix_ms())


def drop_chosen_pins(container: ContainerSpec, stored: ContainerSpec) -> None:
    """Clears the image digests that a team member has chosen in `container`, so that those names are resolved.

    A digest is kept if the `stored` spec already has it, or if the image's registry could have supplied it. Any other
    digest is unsafe, because a node that fetches a pinned image stores it under the name in the spec, which need not be
    one of the team's names.
    """
    chosen = _local_pins(container) - _local_pins(stored)
    if (_full_name(container.image), container.image_digest) in chosen:
        container.image_digest = ""
    for mount in image_mounts(container):
        if (_full_name(mount.source), mount.image.digest) in chosen:
            mount.image.digest = ""


def _local_pins(container: ContainerSpec) -> set[tuple[str, str]]:
    """Returns (name, digest) for each of a container's images that is not pinned to its own registry.

    These are the pins, such as image IDs, that resolving the name in its registry could not have produced.
    """
    pins = set()
    for item in all_images(container):
        pin = item.image_digest
        is_from_registry = "@" in pin and repository_of(pin) == repository_of(item.image) and can_pin(item.image, pin)
        if pin and not is_from_registry:
            pins.add((_full_name(item.image), pin))
    return pins


def _full_name(reference: str) -> str:
    """Returns an image reference in its short form, with its tag, and with its digest if it has one."""
    _, at_sign, digest = reference.partition("@")
    return tagged_name(reference) + at_sign + digest
