"""What an `UpdateRequest` asks for. On the wire, each verb but the plain update is a flag of its own."""

from __future__ import annotations

from enum import StrEnum

from orch_proto.control_pb2 import UpdateRequest


class UpdateVerb(StrEnum):
    """The verbs, each named after its flag. If a request has several flags, the first one here counts."""

    RUN = "run"
    PROMOTE = "promote"
    PAUSE = "pause"
    RESUME = "resume"
    RESTART = "restart"
    ROLLBACK = "rollback"
    #: No flag is set, and the request has the new spec.
    UPDATE = "update"

    @classmethod
    def of(cls, request: UpdateRequest) -> UpdateVerb:
        """Returns the verb of a request."""
        for verb in cls:
            if verb is not cls.UPDATE and getattr(request, verb):
                return verb
        return cls.UPDATE

    @property
    def changes_spec(self) -> bool:
        """Whether the object gets another spec. The other verbs only steer a service's update, or run a job."""
        return self in (UpdateVerb.UPDATE, UpdateVerb.RESTART, UpdateVerb.ROLLBACK)
