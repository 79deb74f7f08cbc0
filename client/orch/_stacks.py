"""The `client.stacks` handle, which deploys and manages stacks."""

import builtins
import os
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import BinaryIO, Final, Literal

from orch._atomic_rollback import wait_for_atomic_rollback
from orch._convergence.atomic import follow_atomic
from orch._convergence.removal import (
    NAMES_AND_PORTS_TIMEOUT_S,
    require_removed,
    wait_for_names_and_ports,
    wait_until_gone,
)
from orch._convergence.wait import (
    WAIT_TIMEOUT_S,
    NotConvergedError,
    Outcome,
    Progress,
    follow_progress,
    require_converged,
)
from orch._deployments import (
    Deployment,
    ServiceRevision,
    StackRemoval,
    StackStateChange,
    deployment_of,
    latest_deployment,
    service_revision,
)
from orch._images.handle import Images
from orch._images.previous_images import with_previous_images
from orch._images.stack_builds import BuildStatus, run_builds
from orch._images.transfer import TransferProgress
from orch._objects import Objects
from orch._relative_mounts.filling import DirectoryUpload
from orch._services import APPLY_TIMEOUT_S, Services
from orch._stack_apply import (
    apply_confirmed,
    confirm_early,
    locating_refusals,
    not_granted,
)
from orch._stack_files import load_with_stored_variables, read_source
from orch._stack_preparation import prepare_deploy
from orch._stack_volumes import list_stack_volumes, remove_stack_volumes
from orch._tasks.handle import Tasks
from orch_compose.loaded_stack import LoadedStack
from orch_model.builds.events import BuildEvent
from orch_proto import defaults
from orch_proto.control_pb2 import (
    CHANGE_KIND_NONE,
    CHANGE_KIND_REMOVE,
    ApplyStackRequest,
    DiffStackRequest,
    DiffStackResponse,
    GetStackSourceResponse,
    Grant,
    ObjectChange,
    PlanStackResponse,
    RemoveStackRequest,
    ServiceStatusRequest,
    SetStackStoppedRequest,
    StackRollback,
    StackVolume,
)
from orch_proto.objects_pb2 import Stack, StackRelease
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import (
    OBJECT_KIND_NETWORK,
    OBJECT_KIND_SERVICE,
    OBJECT_KIND_STACK,
    TASK_STATE_RUNNING,
)
from orch_rpc.errors import (
    NotFound,
    Unavailable,
    rpc_errors,
)
from orch_support.clock import now_unix_ms

_PRUNE_TIMEOUT_S: Final = defaults.DEPLOY_PRUNE_WAIT_MS / 1000
_AWAITED: Final = (OBJECT_KIND_SERVICE, OBJECT_KIND_NETWORK)
_LEFT_OR_REMOVED: Final = (CHANGE_KIND_NONE, CHANGE_KIND_REMOVE)


class Stacks(Objects[Stack]):
    """Deploys, rolls back, stops, starts and removes stacks.

    A stack is a group of services and their resources that are deployed together from a Compose file.
    """

    _type = Stack

    async def load(
        self,
        *files: str | os.PathLike[str] | BinaryIO,
        name: str = "",
        profiles: Iterable[str] = (),
        env_files: Iterable[str | os.PathLike[str] | BinaryIO] = (),
        environment: Mapping[str, str] | None = None,
    ) -> LoadedStack:
        """Loads a stack like `load_stack`, and fills in the variables that are stored with it.

        Stored variables take precedence over `environment` and `env_files`. The result's warnings name each variable
        whose local value is ignored.

        Raises:
            PermissionDenied: the stack belongs to another team, or has stored variables and the caller is a reader.
            StackFileError: the stack is not valid. `load_stack` lists the other errors.
        """
        return await load_with_stored_variables(
            self._connection, files, name=name, profiles=profiles, env_files=env_files, environment=environment
        )

    async def source(self, name: str) -> GetStackSourceResponse:
        """Returns the files and variables of the stack's release that serves. Pass the result to `edit_stack`.

        If no stack has exactly this name, the result's ``release`` is 0. A reader gets no values.
        """
        return await read_source(self._connection, name)

    async def deploy(
        self,
        stack: str | os.PathLike[str] | LoadedStack,
        *,
        prune: bool = False,
        build: bool = True,
        resolve_image: Literal["always", "changed", "never"] = "always",
        registry_auth: bool = False,
        timeout_s: float = NAMES_AND_PORTS_TIMEOUT_S,
        on_build: Callable[[BuildStatus | BuildEvent | TransferProgress], object] | None = None,
        confirm: Callable[[Sequence[Grant]], bool] | None = None,
        confirm_uploads: Callable[[Sequence[DirectoryUpload]], bool] | None = None,
        if_release: int | None = None,
        atomic_timeout_s: float | None = None,
        force: bool = False,
        renew_anon_volumes: bool = False,
    ) -> Deployment:
        """Builds a stack's images, then creates or updates the stack in one transaction.

        The call returns before the tasks are running, so pass the result to `wait` or `wait_converged`. If the stack
        needs the name or a port of a removed service, the deploy first waits until that service's tasks have stopped.

        Args:
            stack: the path of a stack file, whose warnings are reported as notices, or the result of `load`,
                `load_stack` or `edit_stack`.
            prune: remove the stack's services, networks, secrets and configs that are not in the file. Services of
                inactive profiles are kept.
            build: build the images of the services that have ``build``, through the build cache. Otherwise, the nodes
                or a registry must have these images.
            resolve_image: when to resolve image tags to digests.
            registry_auth: send the credentials that ``docker login`` has stored for the stack's registries to the
                nodes.
            timeout_s: how long to wait for removed services (at most 120 s) and to retry while no manager answers (at
                most 30 s), in seconds. Builds have no timeout, and their duration does not count.
            on_build: called with the progress of builds, deliveries and uploads.
            confirm: called with any new root-equivalent privileges that the stack needs on a node, and returns whether
                to grant them. It is called before privileged builds run, and before the services change. Without this
                callback, an administrator's deploy grants the privileges.
            confirm_uploads: called before the builds with the writable directories, such as ``./data``, whose files are
                about to fill new volumes, and returns whether to continue. Without this callback, they are copied.
            if_release: raise `OutOfDate` unless the stack is at this release. With 0, the stack must not exist.
            atomic_timeout_s: makes the deploy atomic. If it fails, or has not converged after this many seconds, the
                leader rolls back to the last successful release, even if no client is waiting.
            force: stop a running migration instead of waiting for it.
            renew_anon_volumes: replace the tasks that have anonymous volumes, and give them new, empty ones.

        Raises:
            StackFileError: the file is not valid.
            InvalidArgument: the file cannot be read, or the manager rejects the stack.
            FailedPrecondition: something that the stack needs is missing or in use, or a node or quota forbids it.
        """
        started_at_unix_ms = now_unix_ms()
        request = ApplyStackRequest(
            prune=prune,
            resolve_image=resolve_image,
            renew_anonymous_volumes=renew_anon_volumes,
            if_release=if_release or 0,
            if_absent=if_release == 0,
            force=force,
        )
        prepared = await prepare_deploy(self._connection, stack, request, build=build, registry_auth=registry_auth)
        spec, replacement = request.spec, prepared.replacement
        if confirm is not None:
            risky = await prepared.build_grants()
            if risky and not confirm(risky):
                raise not_granted(request)
        uploads = []
        if replacement.new_volumes:  # A volume is filled only once, so a plan first shows that the deploy is valid.
            await wait_for_names_and_ports(self._connection, spec.services, timeout_s, spec.name)
            plan = await prepared.ask_for_plan()
            confirm = confirm_early(request, plan.grants, confirm)
            uploads = await replacement.confirm_uploads(plan, confirm_uploads)
        builds = await with_previous_images(self._connection, spec.name, prepared.builds)
        await run_builds(self._connection, builds, Images(self._connection).build, on_build)
        await replacement.upload(self._connection, uploads, on_build)
        deadline_s = time.monotonic() + timeout_s
        with suppress(Unavailable):  # `apply_confirmed` retries during an outage, and reports it.
            await wait_for_names_and_ports(self._connection, spec.services, deadline_s - time.monotonic(), spec.name)
        if atomic_timeout_s is not None:
            request.atomic_timeout_ms = max(1, round(atomic_timeout_s * 1000))
        with locating_refusals(replacement.stack):
            response = await apply_confirmed(self._connection, request, deadline_s, confirm)
        replacement.explain(response.changes)
        deployment = deployment_of(spec.name, response, started_at_unix_ms)
        has_fallback = deployment.last_successful_release not in (0, deployment.release)
        return replace(deployment, is_atomic=bool(request.atomic_timeout_ms) and has_fallback)

    async def rollback(
        self,
        stack: str | Deployment,
        *,
        to: int = 0,
        force: bool = False,
        keep_secrets: bool = False,
        run_jobs: bool = False,
        if_release: int = 0,
        confirm: Callable[[Sequence[Grant]], bool] | None = None,
    ) -> Deployment:
        """Rolls a stack back to an earlier release, including its images, secrets and configs.

        Pass the result to `wait` or `wait_converged`, as for a deploy. Services that are not in that release are
        removed. Services that have been scaled since then keep their replica count, and the hosts of routes keep their
        current certificates.

        Args:
            stack: the stack's name, or a `Deployment` to undo. Undoing fails if the stack has been deployed again
                since.
            to: the number of a release from `history`. The default is the last successful release before the current
                one.
            force: also allow restoring an unsuccessful release, and stop a running migration instead of waiting for it.
            keep_secrets: keep the current secrets. Otherwise, a warning names each secret that reverts to older
                content.
            run_jobs: run the release's jobs and one-shot tasks again. Otherwise, they count as completed.
            if_release: the release that the stack must currently be at, or 0 for any release.
            confirm: decides whether to grant new root-equivalent privileges, as in `deploy`.

        Raises:
            NotFound: there is no such stack or release.
            FailedPrecondition: there is no release to roll back to, or something that it needs is gone or forbidden.
            OutOfDate: the given deploy or `if_release` is no longer the stack's latest release.
        """
        started_at_unix_ms = now_unix_ms()
        name = stack if isinstance(stack, str) else stack.name
        request = ApplyStackRequest(
            spec=StackSpec(name=name),
            rollback=StackRollback(to_release=to, force=force, keep_secrets=keep_secrets, run_jobs=run_jobs),
            force=force,
            request_id=os.urandom(16).hex(),
            if_release=if_release,
        )
        if isinstance(stack, Deployment):
            request.if_release = stack.release
            request.rollback.to_release = to or stack.last_successful_release
        # A service that a deploy has just pruned keeps its name and ports until its tasks have stopped.
        with suppress(NotFound, Unavailable):  # `apply_confirmed` reports these errors.
            specs = [spec for release in await self.history(name) for spec in release.spec.services]
            await wait_for_names_and_ports(self._connection, specs, NAMES_AND_PORTS_TIMEOUT_S)
        response = await apply_confirmed(self._connection, request, time.monotonic() + APPLY_TIMEOUT_S, confirm)
        return deployment_of(name, response, started_at_unix_ms)

    async def plan_rollback(
        self, name: str, *, to: int = 0, force: bool = False, keep_secrets: bool = False, run_jobs: bool = False
    ) -> PlanStackResponse:
        """Previews `rollback` without changing anything: returns what would change and where new tasks would run.

        It raises the same errors as `rollback`.
        """
        request = ApplyStackRequest(
            spec=StackSpec(name=name),
            rollback=StackRollback(to_release=to, force=force, keep_secrets=keep_secrets, run_jobs=run_jobs),
        )
        with rpc_errors(f"plan the rollback of the stack {name}"):
            return await self._connection.control.PlanStack(request, timeout=APPLY_TIMEOUT_S)

    async def history(self, name: str) -> builtins.list[StackRelease]:
        """Returns the stored releases of a stack, newest first. Raises `NotFound` if there is no such stack."""
        stack = await self.get(name)
        return [stack.current, *stack.history]

    async def diff(self, name: str, old: int = 0, new: int = 0) -> DiffStackResponse:
        """Returns the changes between two releases of a stack, in the same form as the changes of `plan`.

        Args:
            name: the stack's name.
            old: the release to compare from. The default is the release that `rollback` would restore, or else the
                current release.
            new: the release to compare to. The default is what is running now.

        Raises:
            NotFound: there is no such stack or release.
        """
        request = DiffStackRequest(name=name, from_release=old, to_release=new)
        with rpc_errors(f"compare the releases of stack {name}"):
            return await self._connection.control.DiffStack(request)

    async def service_revisions(self, deployment: Deployment) -> dict[str, ServiceRevision]:
        """Returns whether each service that a deploy created or changed runs its new revision, its old one or both.

        The result is keyed by service name.
        """
        changed = {change.id for change in deployment.changes if change.change not in _LEFT_OR_REMOVED}
        running: dict[str, set[int]] = {}
        for task in await Tasks(self._connection).list(brief=True, stack=deployment.id):
            if task.status.state == task.desired_state == TASK_STATE_RUNNING:
                running.setdefault(task.service_id, set()).add(task.spec_version)
        return {
            service.spec.annotations.name: service_revision(service, running.get(service.id, set()))
            for service in await Services(self._connection).list(stack=deployment.id)
            if service.id in changed
        }

    async def plan(
        self,
        stack: str | os.PathLike[str] | LoadedStack,
        *,
        prune: bool = False,
        build: bool = True,
        resolve_image: Literal["always", "changed", "never"] = "always",
        registry_auth: bool = False,
        renew_anon_volumes: bool = False,
    ) -> PlanStackResponse:
        """Previews `deploy` without changing anything: returns what would change and where new tasks would run.

        The arguments and errors are those of `deploy`. A plan builds nothing, so it lists the services that a build may
        change in ``built_services``.
        """
        request = ApplyStackRequest(
            prune=prune, resolve_image=resolve_image, renew_anonymous_volumes=renew_anon_volumes
        )
        prepared = await prepare_deploy(self._connection, stack, request, build=build, registry_auth=registry_auth)
        plan = await prepared.ask_for_plan()
        plan.built_services.extend(prepared.built_services(plan.changes))
        plan.grants.extend(await prepared.build_grants())
        prepared.replacement.explain(plan.changes)
        return plan

    async def wait(self, stack: str | Deployment, *, timeout_s: float = WAIT_TIMEOUT_S) -> AsyncGenerator[Progress]:
        """Yields a stack's progress until it has converged or clearly will not. The last value has the `Outcome`.

        A value is yielded after each change, and up to ten times a second while nothing changes.

        A service has converged when its tasks have stayed up for ``update_config.monitor``, and a job has converged
        when it has completed. For a new service, it is enough that its tasks are healthy, unless it has a ``monitor``
        above 5 s or ``failure_action: rollback``. The tasks that the deploy replaces, scales down or prunes must also
        have exited.

        An atomic deploy fails when the leader decides to roll it back. The call waits for that decision for up to 45 s
        beyond the timeout.

        Args:
            stack: the result of `deploy`, or a stack's name. A name means the stack's latest release, whoever deployed
                it, so any rollback since that release was stored gives `Outcome.ROLLED_BACK`.
            timeout_s: the timeout in seconds.

        Raises:
            NotFound: no stack has this name, or the stack is being removed.
            Unavailable: contact with the managers was lost and not restored in time.
        """
        if isinstance(stack, str):
            stack = latest_deployment(await self.get(stack))
        removed = (change for change in stack.changes if change.change == CHANGE_KIND_REMOVE)
        pruned = [change.id for change in removed if change.kind == OBJECT_KIND_SERVICE]
        request = ServiceStatusRequest(
            since_unix_ms=stack.started_at_unix_ms, services=stack.services, removed_ids=pruned
        )
        subject = f"the stack {stack.name}"

        def follow(limit_s: float) -> AsyncGenerator[Progress]:
            return follow_progress(self._connection, subject, request, timeout_s=limit_s)

        if stack.is_atomic:
            updates = follow_atomic(follow, partial(self.get, stack.id), stack.release, timeout_s)
        else:
            updates = follow(timeout_s)
        async with aclosing(updates):
            async for progress in updates:
                yield progress

    async def wait_converged(self, stack: str | Deployment, *, timeout_s: float = WAIT_TIMEOUT_S) -> Progress:
        """Waits until a stack has converged, and returns the final progress.

        The arguments and the other errors are those of `wait`. If `stack` is an atomic `Deployment` that fails, the
        call also waits for its rollback, for up to another `timeout_s`, before it raises the error.

        Raises:
            NotConvergedError: the outcome is not `Outcome.CONVERGED`.
        """
        name = stack if isinstance(stack, str) else stack.name
        updates = self.wait(stack, timeout_s=timeout_s)
        try:
            return await require_converged(updates, f"the stack {name}", f"orch stack ps {name} --no-trunc")
        except NotConvergedError:
            if isinstance(stack, Deployment) and stack.is_atomic:
                rollback = await self.atomic_rollback(stack)
                if rollback is not None:
                    await self.wait_converged(rollback, timeout_s=timeout_s)
            raise

    async def atomic_rollback(self, deployment: Deployment) -> Deployment | None:
        """Returns the rollback with which the leader has undone an atomic deploy, or None if there was no rollback.

        Call it after `wait`. You can then wait for the returned `Deployment` as for a deploy.

        Raises:
            FailedPrecondition: the leader's rollback was refused.
        """
        return await wait_for_atomic_rollback(self._connection, deployment, self.diff)

    async def wait_pruned(self, deployment: Deployment, *, timeout_s: float = _PRUNE_TIMEOUT_S) -> Sequence[str]:
        """Waits until the services and networks that a deploy has pruned are gone.

        The wait lasts for `timeout_s` seconds, and at most 30. It does not cover pruned secrets and configs, which are
        hidden but kept for the stack's history.

        Returns:
            The names of the objects that are still in use at the timeout. They are removed later.
        """
        pruned = [
            change
            for change in deployment.changes
            if change.change == CHANGE_KIND_REMOVE and change.kind in _AWAITED and change.id
        ]
        return await wait_until_gone(self._connection, pruned, min(timeout_s, _PRUNE_TIMEOUT_S))

    async def stop(self, name: str, *services: str, wait: bool = True) -> StackStateChange:
        """Stops a stack's tasks, and keeps them stopped until `start` is called.

        Meanwhile, deploys, schedules, requests and autoscaling start no tasks.

        Args:
            name: the stack's name.
            *services: stop only these services and their pods. The names may include or omit the stack's prefix.
            wait: return only when the tasks have exited. To see the progress, pass False and use `follow_state_change`.

        Raises:
            NotFound: there is no such stack or service.
            NotConvergedError: the wait has failed or timed out.
        """
        return await self._set_stopped(SetStackStoppedRequest(name=name, services=services, stop=True), wait=wait)

    async def start(self, name: str, *services: str, wait: bool = True) -> StackStateChange:
        """Starts the services of a stack that `stop` has stopped, and rolls out anything that was deployed meanwhile.

        The arguments and errors are those of `stop`. With `wait`, the call returns when the services have converged.
        """
        return await self._set_stopped(SetStackStoppedRequest(name=name, services=services), wait=wait)

    async def plan_stop_or_start(self, name: str, *, stop: bool) -> PlanStackResponse:
        """Previews stopping a whole stack, or starting it if `stop` is False, and returns what would change."""
        request = SetStackStoppedRequest(name=name, stop=stop)
        with rpc_errors(f"plan the {'stop' if stop else 'start'} of the stack {name}"):
            return await self._connection.control.PlanSetStackStopped(request, timeout=APPLY_TIMEOUT_S)

    def follow_state_change(
        self, change: StackStateChange, *, timeout_s: float = WAIT_TIMEOUT_S
    ) -> AsyncGenerator[Progress]:
        """Yields the progress of a `stop` or `start`, until the services have exited or have converged.

        The last value has the `Outcome`, as in `wait`.
        """
        request = ServiceStatusRequest(since_unix_ms=change.started_at_unix_ms, services=change.services)
        return follow_progress(self._connection, f"the stack {change.name}", request, timeout_s=timeout_s)

    async def _set_stopped(self, request: SetStackStoppedRequest, *, wait: bool) -> StackStateChange:
        started_at_unix_ms = now_unix_ms()
        name = request.name
        with rpc_errors(f"{'stop' if request.stop else 'start'} the stack {name}"):
            response = await self._connection.control.SetStackStopped(request, timeout=APPLY_TIMEOUT_S)
        change = StackStateChange(
            name, response.stack_id, tuple(response.services), tuple(response.changed), started_at_unix_ms
        )
        if wait:
            await require_converged(
                self.follow_state_change(change), f"the stack {name}", f"orch stack ps {name} --no-trunc"
            )
        return change

    async def remove(self, name: str, *, wait: bool = True) -> StackRemoval:
        """Removes a stack with its services, networks, secrets and configs.

        The stack's volumes are kept. Use `remove_volumes` to delete them.

        Args:
            name: the stack's name.
            wait: return only when the stack and its tasks are gone, as `wait_removed` does.

        Raises:
            NotFound: there is no such stack.
            RemovalTimeoutError: the stack or its tasks still exist after 10 minutes.
            NotConvergedError: the stack was removed, but a node that is down may still be running one of its tasks.
        """
        stack = Stack()
        # Let the removal raise the error, because it distinguishes a missing stack from a forbidden one.
        with suppress(NotFound):
            stack = await self.get(name)
        with rpc_errors(f"remove the stack {name}"):
            response = await self._connection.control.RemoveStack(RemoveStackRequest(name=name))
        kept_volumes = tuple(volume.annotations.name for volume in stack.current.spec.volumes)
        removal = StackRemoval(name, response.stack_id, response.changes, kept_volumes)
        if wait:
            await self.wait_removed(removal)
        return removal

    async def volumes(self, name: str) -> builtins.list[StackVolume]:
        """Returns each node's copy of a stack's volumes. This also works after the stack has been removed.

        A copy that `remove_volumes` would not delete has either a ``keep_reason``, or an ``obstacle``, which may be
        temporary. Unreachable nodes are reported in a notice.

        Raises:
            PermissionDenied: the caller is not an administrator.
        """
        return await list_stack_volumes(self._connection, name)

    async def remove_volumes(
        self, name: str, listed: Sequence[StackVolume], *, on_result: Callable[[StackVolume], object] | None = None
    ) -> builtins.list[StackVolume]:
        """Deletes the volumes of a removed stack with their data, and returns the deleted copies. Backups are kept.

        Args:
            name: the stack's name.
            listed: the copies to delete, which are the result of `volumes` once the user has confirmed it. Nothing else
                is deleted.
            on_result: called with each copy that was deleted, or that has gained a ``keep_reason`` since it was listed.

        Raises:
            FailedPrecondition: the stack is still running. Or a copy has an obstacle, in which case the other copies
                have been deleted.
        """
        return await remove_stack_volumes(self._connection, name, listed, on_result)

    async def follow_removal(
        self, removal: StackRemoval, *, timeout_s: float = WAIT_TIMEOUT_S
    ) -> AsyncGenerator[Progress]:
        """Yields the progress of a removed stack's services, until they and the stack are gone."""
        deadline_s = time.monotonic() + timeout_s
        request = ServiceStatusRequest(since_unix_ms=now_unix_ms(), removed_ids=[removal.id])
        updates = follow_progress(self._connection, f"the stack {removal.name}", request, timeout_s=timeout_s)
        stack = ObjectChange(kind=OBJECT_KIND_STACK, id=removal.id, name=removal.name)
        async with aclosing(updates):
            async for progress in updates:
                # The stack object itself is deleted only after its services.
                if progress.outcome and not progress.services:
                    left_s = min(deadline_s - time.monotonic(), _PRUNE_TIMEOUT_S)
                    if await wait_until_gone(self._connection, [stack], left_s):
                        yield replace(progress, outcome=Outcome.TIMED_OUT)
                        return
                yield progress

    async def wait_removed(self, removal: StackRemoval, *, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Waits until a removed stack and its tasks are gone.

        Raises:
            RemovalTimeoutError: the stack or its tasks still exist after `timeout_s` seconds.
            NotConvergedError: a node that is down may still be running one of the tasks.
        """
        await require_removed(self.follow_removal(removal, timeout_s=timeout_s), f"the stack {removal.name}")
