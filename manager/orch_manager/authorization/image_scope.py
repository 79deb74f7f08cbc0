"""Prevents deployers from changing the images of services that they may not change."""

from __future__ import annotations

from orch_manager.authorization.ownership import owns
from orch_manager.authorization.protection import Protection
from orch_manager.store.tables import StoreReader
from orch_model.access.image_scope import ImageScope, repository_of
from orch_model.access.stack_prefix import prefix_covers
from orch_model.images.image_mounts import all_images
from orch_proto.node_pb2 import RelayCall
from orch_proto.objects_pb2 import Service
from orch_rpc.access import is_admin
from orch_rpc.callers import Caller
from orch_rpc.errors import Denial, PermissionDenied
from orch_support.clock import now_unix_ms


def confine_image_call(reader: StoreReader, caller: Caller, call: RelayCall) -> None:
    """Checks the image names in a call, and attaches the scope so that the node can check archives and builds.

    Raises:
        PermissionDenied: the call assigns a name outside the scope.
    """
    prefix = call.stack_prefix = caller.stack_prefix
    protection = Protection(reader, caller)
    scope = ImageScope(prefix, (*(_used_by_others(reader, prefix) if prefix else ()), *sorted(protection.image_names)))
    call.reserved_images[:] = scope.reserved
    if call.HasField("image_pull"):
        protection.check_image(call.image_pull.reference, "replace", only_local=True)
    name = call.image_import.reference or call.image_commit.reference or call.image_fetch.reference
    if name and (refusal := scope.refusal(name)):
        raise PermissionDenied(*refusal, denial=Denial.SCOPE)
    if call.HasField("image_fetch") and not is_admin(caller):
        # A future timestamp would take precedence over an admin's later builds.
        call.image_fetch.tagged_at_unix_ms = min(call.image_fetch.tagged_at_unix_ms, now_unix_ms())


def _used_by_others(reader: StoreReader, prefix: str) -> tuple[str, ...]:
    others = (service for service in reader.all(Service) if not owns(reader, prefix, service))
    names = {repository_of(source.image) for service in others for source in all_images(service.spec.task.container)}
    return tuple(sorted(name for name in names if prefix_covers(prefix, name)))
