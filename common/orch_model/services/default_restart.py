"""Chooses the restart policy of a stack's services that are written as for Docker Compose, with no policy at all.

Compose does not restart such a service, and set-up services rely on that. So it gets the condition ``on-failure``: it
is finished when it exits with code 0, but is still restarted after a crash or a reboot. The loader lists the candidates
in `may_finish`, because only the stack file shows whether a service has a ``deploy`` section.
"""

from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import RESTART_CONDITION_ON_FAILURE


def has_route_or_port(spec: ServiceSpec) -> bool:
    """Returns whether a service has a route or a published port, which shows that it is meant to keep running."""
    return bool(spec.endpoint.routes or spec.endpoint.ports)


def let_finish(spec: ServiceSpec, stored: ServiceSpec | None) -> None:
    """Gives one of the services in `may_finish` its restart condition. This modifies `spec`.

    An existing service that has always been restarted without asking for it keeps that policy, because it may be a
    worker that exits with code 0 and relies on the restart.
    """
    if stored is None or stored.task.restart.condition or has_route_or_port(stored):
        spec.task.restart.condition = RESTART_CONDITION_ON_FAILURE
