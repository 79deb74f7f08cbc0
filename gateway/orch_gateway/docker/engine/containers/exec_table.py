"""Remembers exec instances between the requests that create, start and inspect them."""

import asyncio
import secrets
from collections import Counter
from dataclasses import dataclass

from orch import NotFound, Principal, Process, ResourceExhausted
from orch_proto import defaults
from orch_proto.node_pb2 import ExecCall


@dataclass(slots=True)
class ExecInstance:
    """A ``docker exec`` command that a client has created. It can be started at most once."""

    owner: Principal
    container_id: str
    command: ExecCall
    stdout: bool = True
    stderr: bool = True
    detach_keys: bytes = b""
    is_started: bool = False
    #: The connection to the command while it runs.
    process: Process | None = None
    #: The asyncio task that waits for a detached command to exit.
    follower: asyncio.Task[None] | None = None
    exit_code: int | None = None


class ExecTable:
    """A bounded set of exec instances. Only the client that created an instance can find it."""

    def __init__(self) -> None:
        self._instances: dict[str, ExecInstance] = {}

    def add(self, instance: ExecInstance) -> str:
        """Stores an exec instance and returns its new ID.

        If the table is full, an instance that is not running is evicted, from the client that has the most of them.

        Raises:
            ResourceExhausted: the table is full, and all instances are running.
        """
        if len(self._instances) >= defaults.GATEWAY_EXECS:
            idle = {key: each for key, each in self._instances.items() if each.process is None}
            if not idle:
                raise ResourceExhausted("cannot create the command", "too many are running", "wait for one to exit")
            counts = Counter(each.owner.name for each in idle.values())
            del self._instances[max(idle, key=lambda key: counts[idle[key].owner.name])]
        key = instance.command.exec_id = secrets.token_hex(32)
        self._instances[key] = instance
        return key

    def get(self, principal: Principal, key: str) -> ExecInstance:
        """Returns the exec instance with the ID `key`. Raises `NotFound` unless `principal` created it."""
        instance = self._instances.get(key)
        if instance is None or instance.owner != principal:
            raise NotFound(f"No such exec instance: {key}")
        return instance

    def limit_followers(self) -> None:
        """Stops waiting for the oldest detached commands once more than the limit are being followed.

        Each command that is followed occupies one of the limited calls to its node.
        """
        followers = [each.follower for each in self._instances.values() if each.follower and each.process]
        for follower in followers[: -defaults.GATEWAY_DETACHED_EXECS]:
            follower.cancel()
