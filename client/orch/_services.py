"""The `client.services` handle, which manages services and their rollouts."""

import builtins
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final, Literal

from orch._blocked_traffic import find_blocked_traffic
from orch._connection.notices import Notice
from orch._convergence.progress import ServiceConvergence
from orch._convergence.removal import NAMES_AND_PORTS_TIMEOUT_S, require_removed, wait_for_names_and_ports
from orch._convergence.wait import WAIT_TIMEOUT_S, Outcome, Progress, follow_progress, require_converged
from orch._local_logins import local_logins
from orch._objects import Objects, WriteResult, as_filters, repeat_if_out_of_date
from orch_proto.control_pb2 import (
    CreateRequest,
    Filter,
    ListRequest,
    PlanStackResponse,
    RebalanceRequest,
    RebalanceResponse,
    ScaleServicesRequest,
    ScaleServicesResponse,
    ServiceScale,
    ServiceStatusRequest,
    Spec,
    TaskCounts,
    UpdateRequest,
)
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import NetworkProblem, Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument, NotFound, rpc_errors
from orch_support.clock import now_unix_ms

#: The timeout of a write, including the time that the manager needs to resolve images.
APPLY_TIMEOUT_S: Final = 30.0


class Services(Objects[Service]):
    """Creates, updates, scales, rolls back and removes services, whether or not they belong to a stack.

    A write returns as soon as the cluster has stored the change. Use `wait` or `wait_converged` to wait until the tasks
    reflect it.
    """

    _type = Service

    async def task_counts(self, *filters: Filter, **where: str | Iterable[str]) -> Mapping[str, TaskCounts]:
        """Returns the task counts of each matching service, by service ID. The conditions are the same as for `list`.

        The manager does the counting, so no tasks are transferred. Looking up any other ID in the result gives zero
        counts.
        """
        request = ListRequest(filters=[*filters, *as_filters(**where)], task_counts=True)
        (page,) = [page async for page in self._pages(request)]
        return defaultdict(TaskCounts, page.task_counts)

    async def blocked_traffic(self, **where: str | Iterable[str]) -> builtins.list[NetworkProblem]:
        """Returns what keeps traffic from the matching services. The conditions are the same as for `list`.

        Up to eight nodes test whether their firewalls let clients reach the services' routes and published ports. The
        result also has the network problems of `ClusterHandle.status` that affect the services.
        """
        return await find_blocked_traffic(self._connection, await self.list(brief=False, **where))

    async def create(
        self,
        spec: ServiceSpec,
        *,
        registry_auth: bool | RegistryLogin = False,
        timeout_s: float = NAMES_AND_PORTS_TIMEOUT_S,
    ) -> WriteResult[Service]:
        """Creates a service, and returns without waiting for its tasks.

        A removed service keeps its name and ports until its tasks have stopped. If `spec` needs that name or those
        ports, the call first waits for them.

        Args:
            spec: the service's spec, which needs at least a name and an image. Without a mode, the service has one
                replica.
            registry_auth: the credentials with which nodes pull the image. True sends the credentials that ``docker
                login`` has stored on this machine.
            timeout_s: how long to wait for removed services, in seconds; at most 120.

        Raises:
            InvalidArgument: the spec is not valid.
            AlreadyExists: the name is taken.
            FailedPrecondition: a port is taken, or a policy or quota forbids the service.
        """
        request = CreateRequest(spec=Spec(service=spec), logins=await _logins(spec, registry_auth))
        await wait_for_names_and_ports(self._connection, [spec], timeout_s)
        return await self._create(request, spec.annotations.name, APPLY_TIMEOUT_S)

    async def update(
        self,
        service: Service,
        spec: ServiceSpec,
        *,
        registry_auth: bool | RegistryLogin = False,
        timeout_s: float = NAMES_AND_PORTS_TIMEOUT_S,
    ) -> WriteResult[Service]:
        """Replaces the spec of a service that the caller has read. If its tasks must change, a rolling update begins.

        The call fails if the service has changed since it was read, and the manager changes services too, so `edit` is
        usually easier. The options and the other errors are those of `create`.

        Raises:
            OutOfDate: the service has changed since it was read.
        """
        request = UpdateRequest(
            id=service.id,
            version_index=service.meta.version_index,
            spec=Spec(service=spec),
            logins=await _logins(spec, registry_auth),
        )
        await self._wait_for_ports(service, spec, timeout_s)
        return await self._update(request, service.spec.annotations.name, APPLY_TIMEOUT_S)

    async def edit(
        self,
        reference: str,
        edit: Callable[[ServiceSpec], None],
        *,
        registry_auth: bool | RegistryLogin = False,
        timeout_s: float = NAMES_AND_PORTS_TIMEOUT_S,
    ) -> WriteResult[Service]:
        """Reads the spec of a service or standalone container, calls `edit` to modify it, and stores the result.

        If the service changes in between, `edit` is called again with the new spec. The options and errors are those of
        `update`.
        """

        async def attempt() -> WriteResult[Service]:
            service = await self.get(reference)
            spec = ServiceSpec()
            spec.CopyFrom(service.spec)
            edit(spec)
            return await self.update(service, spec, registry_auth=registry_auth, timeout_s=timeout_s)

        return await repeat_if_out_of_date(attempt)

    async def scale(self, service: str | Service, replicas: int) -> WriteResult[Service]:
        """Sets the number of replicas of a service, or the number of completions of a job.

        `service` is a name or ID, or a `Service` that must not have changed since it was read.

        Raises:
            NotFound: there is no such service.
            InvalidArgument: the service is global, or the number is negative or too large.
        """
        if isinstance(service, str):
            scaled = await self._scale({service: replicas})
        else:
            scaled = await self._scale({_name(service): replicas}, service.meta.version_index)
        return WriteResult(scaled.services[0], tuple(scaled.warnings))

    async def scale_many(self, replicas: Mapping[str, int]) -> builtins.list[Service]:
        """Scales several services in one transaction, and returns the updated services.

        `replicas` maps each service's name or ID to its new count. Warnings are reported as notices, and the errors are
        those of `scale`.
        """
        scaled = await self._scale(replicas)
        for warning in scaled.warnings:
            self._connection.on_notice(Notice(warning, is_warning=True))
        return list(scaled.services)

    async def _scale(self, replicas: Mapping[str, int], version_index: int = 0) -> ScaleServicesResponse:
        with rpc_errors(f"scale {', '.join(replicas)}"):
            return await self._connection.control.ScaleServices(_scales(replicas, version_index))

    async def plan_scale(self, reference: str, replicas: int) -> PlanStackResponse:
        """Previews `scale` without changing anything: returns which tasks would stop and where new tasks would run.

        It raises the same errors as `scale`.
        """
        with rpc_errors(f"plan to scale {reference}"):
            return await self._connection.control.PlanScale(_scales({reference: replicas}), timeout=APPLY_TIMEOUT_S)

    async def rebalance(self, *targets: str, dry_run: bool = False) -> RebalanceResponse:
        """Starts moving tasks between nodes to rebalance the given stacks or services, or by default all services.

        If earlier moves of these services are unfinished, it returns those moves and starts no new ones. With
        `dry_run`, the moves are only planned.

        Returns:
            The planned moves, and the tasks that cannot be moved.

        Raises:
            NotFound: a target does not exist.
        """
        with rpc_errors("rebalance"):
            request = RebalanceRequest(targets=targets, dry_run=dry_run)
            return await self._connection.control.Rebalance(request, timeout=APPLY_TIMEOUT_S)

    def follow_rebalance(
        self, plan: RebalanceResponse, *, timeout_s: float = WAIT_TIMEOUT_S
    ) -> AsyncGenerator[Progress]:
        """Yields the progress of the task moves that `rebalance` has returned. The last value has the `Outcome`.

        The outcome is `Outcome.FAILED` if a move is abandoned.
        """
        request = ServiceStatusRequest(
            since_unix_ms=now_unix_ms(),
            services={move.service_name for move in plan.moves},
            moved_task_ids=[move.task_id for move in plan.moves],
        )
        return follow_progress(self._connection, "the rebalance", request, timeout_s=timeout_s)

    async def plan(
        self, reference: str, action: Literal["restart", "rollback", "resume", "promote", "run"], *, force: bool = False
    ) -> PlanStackResponse:
        """Previews an action on a service: returns what it would change and where new tasks would run.

        `action` is the name of the method to preview: `restart`, `rollback`, `resume`, `promote` or `Jobs.run`. The
        preview raises the same errors as that method.
        """
        request = UpdateRequest(id=reference, force=force)
        setattr(request, action, True)
        return await self._plan(request, reference, APPLY_TIMEOUT_S)

    async def rollback(
        self,
        service: str | Service,
        *,
        force: bool = False,
        run_jobs: bool = False,
        registry_auth: bool | RegistryLogin = False,
    ) -> WriteResult[Service]:
        """Starts rolling a service back to its last successful revision before the current revision.

        To wait for the rollback, call `wait` or `wait_converged` with ``rolling_back=True``.

        Args:
            service: a name or ID, or a `Service` that must not have changed since it was read.
            force: also undo an earlier rollback, provided that the revision which it abandoned had succeeded.
            run_jobs: run a restored job or one-shot task again. Otherwise, it counts as completed.
            registry_auth: the credentials with which nodes pull the image, as in `create`.

        Raises:
            FailedPrecondition: no previous revision succeeded, or the service has been rolled back already.
            OutOfDate: the service has changed since it was read.
        """
        stored = await self.get(service) if isinstance(service, str) else service
        request = UpdateRequest(
            id=stored.id,
            version_index=0 if isinstance(service, str) else stored.meta.version_index,
            rollback=True,
            run_jobs=run_jobs,
            force=force,
            logins=await _logins(stored.previous.spec, registry_auth),
        )
        await self._wait_for_ports(stored, stored.previous.spec, NAMES_AND_PORTS_TIMEOUT_S)
        return await self._update(request, stored.spec.annotations.name, APPLY_TIMEOUT_S)

    async def pause(self, service: str | Service) -> WriteResult[Service]:
        """Pauses a service's update or rollback, so that no further tasks are replaced.

        `service` is a name or ID, or a `Service` that must not have changed since it was read.

        Raises:
            FailedPrecondition: the service has no update or rollback that is in progress or paused.
        """
        return await self._act(service, UpdateRequest(pause=True))

    async def resume(self, service: str | Service) -> WriteResult[Service]:
        """Continues an update or rollback that `pause` or a failure has paused. The errors are those of `pause`."""
        return await self._act(service, UpdateRequest(resume=True))

    async def promote(self, service: str | Service, *, force: bool = False) -> WriteResult[Service]:
        """Promotes a service's canaries, so that the update continues with the remaining tasks.

        Args:
            service: a name or ID, or a `Service` that must not have changed since it was read.
            force: also promote canaries that are failing. Failed requests then no longer fail the update.

        Raises:
            FailedPrecondition: the service has no canaries, or they are failing and `force` is not set.
        """
        return await self._act(service, UpdateRequest(promote=True, force=force))

    async def restart(self, service: str | Service) -> WriteResult[Service]:
        """Replaces all tasks of a service in a rolling update, without changing its settings.

        `service` is a name or ID, or a `Service` that must not have changed since it was read.
        """
        return await self._act(service, UpdateRequest(restart=True))

    async def _act(self, service: str | Service, request: UpdateRequest) -> WriteResult[Service]:
        if isinstance(service, str):
            request.id = service
            return await self._update(request, service)
        request.id = service.id
        request.version_index = service.meta.version_index
        return await self._update(request, _name(service))

    async def remove(self, service: str | Service, *, wait: bool = True) -> Service:
        """Removes a service, and returns it as it was before the removal. Warnings are reported as notices.

        Args:
            service: a name, an ID or a `Service`.
            wait: return only when the service's tasks have exited. To see the progress, pass False and use
                `follow_removal`.

        Raises:
            NotFound: there is no such service.
            RemovalTimeoutError: the service still has tasks after 10 minutes.
            NotConvergedError: the service was removed, but a node that is down may still be running one of its tasks.
        """
        if isinstance(service, str):
            stored = Service()
            # Let the removal raise the error, because it distinguishes a missing service from a forbidden one.
            with suppress(NotFound):
                stored = await self.get(service)
            response = await self._remove(service)
        else:
            stored = service
            response = await self._remove(service.id)
        for warning in response.warnings:
            self._connection.on_notice(Notice(warning, is_warning=True))
        if wait:
            await require_removed(self.follow_removal(stored), f"the service {_name(stored)}")
        return stored

    def follow_removal(self, *services: Service, timeout_s: float = WAIT_TIMEOUT_S) -> AsyncGenerator[Progress]:
        """Yields the progress of the services that `remove` has returned, until they and their tasks are gone."""
        request = ServiceStatusRequest(since_unix_ms=now_unix_ms(), removed_ids=[service.id for service in services])
        subject = ", ".join(map(_name, services))
        return follow_progress(self._connection, subject, request, timeout_s=timeout_s)

    async def wait(
        self,
        *services: str | Service,
        timeout_s: float = WAIT_TIMEOUT_S,
        since_unix_ms: int = 0,
        rolling_back: bool = False,
        scaling: bool = False,
    ) -> AsyncGenerator[Progress]:
        """Yields the progress of services until they have converged or clearly will not.

        The last value has the `Outcome`, and `Stacks.wait` describes when a service counts as converged. If a service
        is part of a pod, the wait includes the pod's other members, because they start and stop together.

        Args:
            *services: names, IDs or `Service` objects, such as the `WriteResult.value` of a write.
            timeout_s: the timeout in seconds.
            since_unix_ms: when the awaited change began; now by default. A rollback that finished earlier does not
                count as a failure.
            rolling_back: treat a completed rollback as converged. Set this after `rollback`.
            scaling: do not wait for an update that is paused or waits for a dependency. Set this after `scale`.

        Raises:
            NotFound: a service does not exist.
            Unavailable: contact with the managers was lost and not restored in time.
        """
        since_unix_ms = since_unix_ms or now_unix_ms()
        found = [await self.get(each) if isinstance(each, str) else each for each in services]
        if removed := [_name(each) for each in found if each.pending_delete]:
            raise NotFound(f"cannot wait for {', '.join(removed)}", "it is being removed")
        names = set(map(_name, found))
        subject = ", ".join(sorted(names))
        request = ServiceStatusRequest(since_unix_ms=since_unix_ms, services=names, scaling=scaling)
        updates = follow_progress(self._connection, subject, request, timeout_s=timeout_s)
        async with aclosing(updates):
            async for progress in updates:
                is_done = rolling_back and progress.outcome is Outcome.ROLLED_BACK and not _is_paused(progress)
                yield replace(progress, outcome=Outcome.CONVERGED) if is_done else progress

    async def wait_converged(
        self,
        *services: str | Service,
        timeout_s: float = WAIT_TIMEOUT_S,
        since_unix_ms: int = 0,
        rolling_back: bool = False,
        scaling: bool = False,
    ) -> Progress:
        """Waits until services have converged, and returns the final progress.

        The arguments and the other errors are those of `wait`.

        Raises:
            NotConvergedError: the outcome is not `Outcome.CONVERGED`.
        """
        names = [each if isinstance(each, str) else _name(each) for each in services]
        updates = self.wait(
            *services, timeout_s=timeout_s, since_unix_ms=since_unix_ms, rolling_back=rolling_back, scaling=scaling
        )
        return await require_converged(updates, ", ".join(names), f"orch service ps {' '.join(names)} --no-trunc")

    async def _wait_for_ports(self, service: Service, spec: ServiceSpec, timeout_s: float) -> None:
        # If the caller has edited the spec in place, the old ports are unknown, so treat all ports as new.
        old_ports = () if spec is service.spec else service.spec.endpoint.ports
        if any(port not in old_ports for port in spec.endpoint.ports):
            await wait_for_names_and_ports(self._connection, [ServiceSpec(endpoint=spec.endpoint)], timeout_s)


def _name(service: Service) -> str:
    return service.spec.annotations.name


def _scales(replicas: Mapping[str, int], version_index: int = 0) -> ScaleServicesRequest:
    if any(count < 0 for count in replicas.values()):
        raise InvalidArgument(f"cannot scale {', '.join(replicas)}", "the number of replicas is negative")
    scales = (ServiceScale(service=name, replicas=n, version_index=version_index) for name, n in replicas.items())
    return ScaleServicesRequest(scales=scales)


def _is_paused(progress: Progress) -> bool:
    return any(each.status in (ServiceConvergence.PAUSED, ServiceConvergence.BLOCKED) for each in progress.services)


async def _logins(spec: ServiceSpec, auth: bool | RegistryLogin) -> list[RegistryLogin]:  # noqa: FBT001
    if isinstance(auth, RegistryLogin):
        return [auth]
    return await local_logins([spec]) if auth else []
