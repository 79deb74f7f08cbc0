"""The actions that an `UpdateRequest` can ask for. On the wire, each except a plain update is a separate flag."""

from enum import StrEnum

from orch_proto.control_pb2 import UpdateRequest


class UpdateVerb(StrEnum):
    """The action of an `UpdateRequest`, named after the request's flag.

    If a request sets several flags, the first in this order applies.
    """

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
        """Returns the action that an update request asks for, according to its flags."""
        for verb in cls:
            if verb is not cls.UPDATE and getattr(request, verb):
                return verb
        return cls.UPDATE

    @property
    def changes_spec(self) -> bool:
        """Whether this action changes the object's spec. The other actions only control a rollout, or run a job."""
        return self in (UpdateVerb.UPDATE, UpdateVerb.RESTART, UpdateVerb.ROLLBACK)
