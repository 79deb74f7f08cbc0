"""Validates the requests that change individual objects.

The parameter `what` is the first part of each error message, such as "cannot update service web".
"""

from functools import partial
from itertools import islice
from typing import Any, Final

from orch_manager.admission import validation
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_model.cluster_settings import cluster_problems
from orch_model.limits import spec_size_problems
from orch_model.services.releases import RECORD_FIELDS
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import AlreadyExists, InvalidArgument, OutOfDate

_CHECKS: Final[dict[str, Any]] = {
    "service": validation.service,
    "network": validation.network,
    "secret": validation.secret,
    "config": validation.config,
    "volume": validation.volume,
    "cluster": cluster_problems,
    "node": lambda _spec: iter(()),
}


def check_version(item: StoreObject, version_index: int, what: str) -> None:
    """Raises `OutOfDate` if an object is no longer at `version_index` (optimistic concurrency control).

    A `version_index` of 0 skips the check.
    """
    if version_index and item.meta.version_index != version_index:
        raise OutOfDate(what, "it has changed since it was read", "read it again and retry")


def has_same_settings(old: StoreObject, new: StoreObject) -> bool:
    """Returns whether two copies of a service are equal, apart from the fields that the leader maintains.

    Those fields are the rollout status, certificates, idleness and autoscaling. They can change in less time than an
    update needs to resolve its image, so they must not make the update fail as out of date. The result is False for
    objects other than services.
    """
    if not isinstance(old, Service) or not isinstance(new, Service):
        return False
    old, new = copy_of(old), copy_of(new)
    for service in (old, new):
        for name in (*RECORD_FIELDS, "meta", "idle_since_unix_ms", "autoscale"):
            service.ClearField(name)
        # Ignore the replica count, which the autoscaler controls, unless a user has set it to 0.
        if service.spec.HasField("autoscale") and service.spec.mode.replicated.replicas:
            service.spec.mode.replicated.replicas = 1
    return old == new


def check_name_is_free(reader: StoreReader, spec: ServiceSpec, what: str) -> None:
    """Raises `AlreadyExists` if a service with the spec's name is still being removed."""
    if any(other.pending_delete for other in reader.find(Service, name=spec.annotations.name)):
        raise AlreadyExists(what, "a service with this name is being removed", "wait until its tasks stop")


def check_spec(label: str, spec: Any, what: str, *, is_update: bool = False) -> None:
    """Raises `InvalidArgument` if a spec is too large or not valid. `label` is its kind, such as "service"."""
    check = _CHECKS[label]
    if is_update and label == "secret":
        # Only a secret's labels can change, so an update needs no content.
        check = partial(validation.secret, needs_content=False)
    problems = list(spec_size_problems(spec))
    if not problems:
        problems = list(islice(check(spec), validation.MAX_PROBLEMS))
    if problems:
        raise InvalidArgument(what, "; ".join(problems), "fix the spec and try again")
