"""The small steps from schema 1 (0.1.0) to schema 2."""

import re

from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Login, Node, Secret, Service, Stack, VolumeCopy
from orch_proto.types_pb2 import VOLUME_COPY_STATE_DIVERGED, VOLUME_COPY_STATE_STALE


def move_logins(state: State) -> None:
    """Replaces the secrets that hold registry logins with `Login` objects, to which no spec can refer."""
    for secret in state.all(Secret):
        if not secret.spec.registry:
            continue
        state.remove(Secret, secret.id)
        is_obsolete = any(label in secret.spec.annotations.labels for label in ("orch.superseded-by", "orch.pruned"))
        if not is_obsolete and (owner_id := _login_owner(state, secret)):
            registry, credentials = secret.spec.registry, secret.spec.data
            state.put(Login(id=f"{owner_id}/{registry}", owner_id=owner_id, registry=registry, credentials=credentials))


def _login_owner(state: State, secret: Secret) -> str:
    """Returns the `Login.owner_id` for a secret named ``[OWNER_]login.REGISTRY``, or "" if its owner is gone."""
    name = secret.spec.annotations.name
    if secret.stack_id:
        return secret.stack_id if state.get(Stack, secret.stack_id) else ""
    if name.startswith("login."):
        return "cluster"
    services = state.find(Service, name=name.rpartition("_login.")[0])
    return next((service.id for service in services if not service.stack_id), "")


def keep_replaced_copies(state: State) -> None:
    """Protects the stale copies of volumes. An import also made a copy stale, so any may have the newest data."""
    for copy in state.all(VolumeCopy):
        if copy.state == VOLUME_COPY_STATE_STALE:
            copy.state = VOLUME_COPY_STATE_DIVERGED


def note_reported_hostnames(state: State) -> None:
    """Moves the host name that a renamed node reports out of the text of its status message."""
    for node in state.all(Node):
        if found := re.match(r"it reports the host name ([A-Za-z0-9][A-Za-z0-9._-]*);", node.status.message):
            node.status.reported_hostname = found[1]
