"""Prepares a sidecar to join the network namespace of its target, a task of its pod that is already running."""

from collections.abc import Sequence
from pathlib import Path

from orch_agent.errors import RelayFailed, TaskFailure
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import call_helper
from orch_agent.task.setup.files import OWN_NAME_ADDRESS
from orch_agent.task.setup.sidecar_messages import SIDECAR_HELPER, JoinTarget
from orch_model.services.pods import sidecar_target
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_support.helper_protocol import Done


async def join_target(task: Task, addresses: Sequence[str], directory: Path, target_pid: int) -> None:
    """Copies the target's current /etc/resolv.conf and /etc/hosts for a sidecar that is about to start.

    The target is the task whose network namespace the sidecar joins. The sidecar's own host name is added to the hosts
    file, and resolves to the pod's `addresses`. The helper also makes the target's tun devices persistent.

    Raises:
        TaskFailure: the target's files cannot be read, or a tun device cannot be made persistent.
    """
    request = JoinTarget(sidecar_target(task.spec), target_pid, list(addresses) or [OWN_NAME_ADDRESS], str(directory))
    try:
        await call_helper(SIDECAR_HELPER, request, Done, name="the helper that prepares the sidecar", owner=CLUSTER)
    except RelayFailed as error:
        raise TaskFailure(str(error), types.FAILURE_REASON_NETWORK) from error
