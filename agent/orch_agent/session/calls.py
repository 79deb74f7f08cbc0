"""Handles the short request-response calls that a manager sends over the session stream."""

from dataclasses import dataclass
from functools import partial

from orch_agent.client_threads import run_for_client
from orch_agent.doctor.network_check import NetworkDoctor
from orch_agent.doctor.task_check import TaskDoctor
from orch_agent.errors import AgentError, RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.ingress.service import Ingress
from orch_agent.network.port_conflicts import try_ports
from orch_agent.observability.disk_usage import DiskMeter
from orch_agent.observability.stats import StatsReader
from orch_agent.observability.usage import UsageRecorder
from orch_agent.packet_client import PacketLink
from orch_agent.session.image_calls import ImageCalls, resolve_in_registry
from orch_agent.session.volume_calls import VolumeCalls
from orch_agent.task.kept_containers import KeptContainers
from orch_agent.tree_sizes.meter import helper_meter
from orch_agent.volumes.errors import InvalidVolumeName, VolumeError, VolumeNotFound
from orch_images.errors import ImageError, ImageNotFound, InvalidReference
from orch_images.files import TreeMeter
from orch_images.registry.errors import NotInRegistry
from orch_model.nodes import CALLS_AFTER_REMOVALS
from orch_proto import node_pb2 as calls
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

log = loggers.get("calls")
#: The calls that spend their time on parsing and copying, and wait neither for a helper nor for a write to the disk.
_CPU_BOUND_CALLS = frozenset({"image_list", "image_inspect", "usage"})


def call_error(error: Exception) -> calls.CallError:
    """Converts an exception into the error response of a call, with a matching gRPC status code."""
    match error:
        case ImageNotFound() | NotInRegistry() | VolumeNotFound():
            code = "NOT_FOUND"
        case InvalidReference() | InvalidVolumeName():
            code = "INVALID_ARGUMENT"
        case RelayFailed():
            code = error.code
        case ImageError() | VolumeError() | AgentError():
            code = "FAILED_PRECONDITION"
        case _:
            code = "INTERNAL"
    return calls.CallError(code=code, message=str(error))


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeCallHandler:
    """Dispatches the short calls that a manager sends to this node to the components that answer them."""

    images: ImageCalls
    volumes: VolumeCalls
    disk: DiskMeter
    stats: StatsReader
    usage: UsageRecorder
    doctor: NetworkDoctor
    task_doctor: TaskDoctor
    network: PacketLink
    ingress: Ingress
    containers: KeptContainers

    async def handle(self, call: calls.NodeCall) -> calls.NodeCallResult:
        """Handles a manager's call, and returns its result. An exception is returned as an error in the result."""
        result = calls.NodeCallResult(call_id=call.call_id)
        try:
            with CancellationGuard():
                await self._answer(call, result)
        except Exception as error:
            failure = call_error(error)
            if failure.code == "INTERNAL":
                log.exception("call.failed", error, call=str(call.WhichOneof("call")))  # noqa: PLE1205, TRY401 -- not a standard logger
            return calls.NodeCallResult(call_id=call.call_id, error=failure)
        return result

    async def _answer(self, call: calls.NodeCall, result: calls.NodeCallResult) -> None:
        owner = Owner.of_client(call.client)
        match call.WhichOneof("call"):
            case "task_stats":
                stats = await self.stats.for_tasks(set(call.task_stats.task_ids))
                result.task_stats.CopyFrom(calls.TaskStatsResult(stats=stats))
            case "network_examine":
                result.network_examine.CopyFrom(await self.doctor.run_step(call.network_examine))
            case "ports_probe":
                result.ports_probe.CopyFrom(await self.doctor.probe_ports(call.ports_probe))
            case "task_examine":
                result.task_examine.CopyFrom(await self.task_doctor.examine(call.task_examine))
            case "image_transfers":
                result.image_transfers.CopyFrom(self.images.transfers())
            case "image_resolve":
                # A full quota must not block the deploy that would make room.
                for_deploy = Owner(is_cluster=True, client=call.client)
                result.image_resolve.CopyFrom(await resolve_in_registry(call.image_resolve, for_deploy))
            case "routes_served":
                result.routes_served = self.ingress.serves(call.routes_served)
            case "ports_try":
                probes = await try_ports(self.network, call.ports_try.ports)
                result.ports_try.CopyFrom(calls.PortsTryResult(probes=probes))
            case kind:
                if kind in CALLS_AFTER_REMOVALS:
                    await self.containers.wait_for_removals()
                answer = partial(self._answer_in_thread, call, result, helper_meter(owner))
                await run_for_client(call.client, answer, is_cpu_bound=kind in _CPU_BOUND_CALLS)

    def _answer_in_thread(self, call: calls.NodeCall, result: calls.NodeCallResult, meter: TreeMeter) -> None:
        """Answers a call that blocks on the disk, by filling in `result`. Runs in a thread."""
        match call.WhichOneof("call"):
            case "disk_usage":
                result.disk_usage.CopyFrom(self.disk.measure(call.disk_usage, meter))
            case "usage":
                result.usage.CopyFrom(self.usage.answer(call.usage))
            case "image_list":
                result.image_list.CopyFrom(self.images.list())
            case "image_inspect":
                result.image_inspect.CopyFrom(self.images.inspect(call.image_inspect))
            case "image_remove":
                result.image_remove.CopyFrom(self.images.remove(call.image_remove))
            case "image_tag":
                self.images.tag(call.image_tag)
                result.image_tag.SetInParent()
            case "volume_list" | "volume_create" | "volume_prune" | "volume_remove" | "volume_mark_stale":
                self.volumes.answer(call, result, meter)
            case kind:
                raise AgentError(f"this node does not support the call {kind}; upgrade it")
