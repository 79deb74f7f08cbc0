"""Prepares everything that a task needs to start: its image, files, volumes, network and runtime configuration.

Files are prepared in a thread while the network is being attached. Both steps are safe to repeat after an agent
restart.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from orch_agent.assignments import AssignedObjects
from orch_agent.client_threads import run_for_stack
from orch_agent.errors import TaskFailure
from orch_agent.gateway.task_sockets import TaskSockets
from orch_agent.host.cdi import CdiSpecifications
from orch_agent.runtime import ContainerRequest
from orch_agent.task.dependencies import TaskDependencies, select_dependencies
from orch_agent.task.health import HealthPlan, plan_health
from orch_agent.task.images import TaskImages
from orch_agent.task.mounting import NodeMounts, TaskMounter
from orch_agent.task.networks import TaskNetworks
from orch_agent.task.policy import TaskPolicy
from orch_agent.task.record import TaskRecords
from orch_agent.task.setup import files, mounts, process, userns
from orch_agent.task.setup.apparmor import AppArmor
from orch_agent.task.setup.container_config import container_config, log_options, stop_signal, user_of
from orch_agent.task.setup.devices import apply_devices
from orch_agent.task.setup.files import write_init_files
from orch_agent.task.setup.privileges import apply_privileges
from orch_agent.task.setup.userns import Userns
from orch_agent.task.storage import TaskStorage
from orch_agent.volumes.populating import FileCopier, helper_copier
from orch_images.model import ImageInfo
from orch_model.access.paths import path_problems
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, container_key, hostname_problem, volumes_by_target
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_runtime.config import Mount
from orch_runtime.plan import OverlayRootfs
from orch_support import loggers

log = loggers.get("task")


@dataclass(frozen=True, slots=True)
class PreparedTask:
    """The result of preparing a task: what is needed to start, monitor and stop its container.

    Durations are in seconds.
    """

    image_id: str
    request: ContainerRequest
    health: HealthPlan | None
    stop_signal: int
    stop_grace_s: float
    #: The names of the task's volumes, by their paths in the container.
    volumes: Mapping[str, str] = field(default_factory=dict)
    #: The names of the task's volumes that are subvolumes in the node's btrfs pool.
    subvolumes: Sequence[str] = ()
    #: The hooks of the task's CDI devices that the agent runs on the node, by stage, such as "poststart".
    node_hooks: Mapping[str, list[Any]] = field(default_factory=dict)
    userns: Userns = Userns.OFF


@dataclass(frozen=True, slots=True)
class _Files:
    """The result of preparing a task's file systems."""

    image: ImageInfo
    rootfs: OverlayRootfs
    mounts: tuple[Mount, ...]
    is_adopted: bool = False
    userns: Userns = Userns.OFF
    apparmor_profile: str = ""
    secret_env: tuple[str, ...] = field(default=(), repr=False)


class TaskPreparer:
    """Sets up and releases the resources that tasks need on this node.

    Args:
        node: returns the node's values for templates.
        assigned: returns the node's current assignments.
        images, networks, storage, mounter: provide each task's image, networks, storage and mounts.
        policy: decides what a task may do.
        records: provides each task's directory.
        sockets: provides the Docker API to tasks.
        cdi: describes the node's devices.
        host_gateway: the address that replaces ``host-gateway``.
    """

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        assigned: Callable[[], AssignedObjects],
        images: TaskImages,
        networks: TaskNetworks,
        storage: TaskStorage,
        mounter: TaskMounter,
        policy: TaskPolicy,
        records: TaskRecords,
        sockets: TaskSockets,
        cdi: CdiSpecifications,
        host_gateway: str,
    ) -> None:
        self.node = node
        self._assigned = assigned
        self._images = images
        self.networks = networks
        self._storage = storage
        self.mounter = mounter
        self._policy = policy
        self._records = records
        self._sockets = sockets
        self.cdi = cdi
        self._host_gateway = host_gateway
        self._apparmor = AppArmor()

    def dependencies(self, task: objects.Task) -> TaskDependencies:
        """Returns the networks, secrets and configs that a task uses, from the node's current assignments."""
        return select_dependencies(task, self._assigned())

    async def prepare(
        self, task: Task, dependencies: TaskDependencies, *, files_only: bool = False, without_userns: bool = False
    ) -> PreparedTask:
        """Sets up a task's image, mounts, files and network, and returns what is needed to start its container.

        The call is idempotent for the same dependencies. With `files_only`, the task gets no network and its
        container's files are not locked, so the caller must ensure that no other task has the writable layer mounted.
        With `files_only` or `without_userns`, the task gets no user namespace, which does not change its files' owners.

        Raises:
            TaskFailure: something that the task needs is missing or not valid.
        """
        if problem := next(path_problems(task, self.node()), ""):
            raise TaskFailure(problem, types.FAILURE_REASON_START)
        mode = Userns.OFF if files_only or without_userns else self._policy.userns(task)
        if not files_only:
            await self._storage.containers.acquire(container_key(task), task.id)
        attaching = asyncio.create_task(asyncio.sleep(0) if files_only else self.networks.attach(task, dependencies))
        try:
            image = await self._images.ensure(task, self._policy.check)
            if is_standalone(task):
                await self._storage.keep(task, image)
            mounted = await self.mounter.mount(task, image)
            prepare_files = partial(self._prepare_files, mode=mode, copy_files=helper_copier())
            prepared_files = await run_for_stack(task, prepare_files, task, image, dependencies, mounted)
            self._sockets.open(task)
            self._sockets.give_link_to(task, 0 if mode is Userns.OFF else userns.id_shift(task).root)
            netns_path = await attaching
        except BaseException:
            attaching.cancel()
            raise
        prepared = self._assemble(task, prepared_files, netns_path)
        if task.spec.container.device_requests:
            hooks = apply_devices(prepared.request.config, task, await asyncio.to_thread(self.cdi.read))
            return replace(prepared, node_hooks=hooks)
        return prepared

    async def adopt(self, task: objects.Task) -> PreparedTask:
        """Rebuilds the settings needed to monitor and stop a container that kept running across an agent restart."""
        await self._storage.containers.acquire(container_key(task), task.id)
        try:
            self._sockets.open(task)
        except TaskFailure as error:  # A missing Docker API socket is no reason to stop a running container.
            log.warning("task.no_docker_api", task=task.id, why=str(error))
        image = await asyncio.to_thread(self._images.resolve, task)
        no_files = _Files(image, OverlayRootfs(lower=(), upper="", work=""), mounts=(), is_adopted=True)
        return self._assemble(task, no_files, netns_path=None)

    async def release(self, task: objects.Task, kept_volumes: Collection[str] = ()) -> None:
        """Releases what `prepare` set up for a task that has ended, such as its secret files and mounts.

        The task's log, its record and the `kept_volumes` stay, as do the files of a standalone container.
        """
        try:
            self._sockets.close(task.id)
            await run_for_stack(task, self._release_files, task, kept_volumes)
            await self.mounter.unmount(task)
        finally:
            self._storage.containers.release(container_key(task), task.id)

    # ---- in a thread -------------------------------------------------------------------------------

    def layers(self, task: objects.Task) -> tuple[Path, tuple[str, ...], str]:
        """Returns a prepared task's writable layer directory, its image's layers (topmost first) and its image's ID."""
        upper = self._storage.writable_layer(task)
        image = self._images.resolve(task)
        return upper, self._images.store.lower_dirs(image), image.id

    def _prepare_files(
        self,
        task: objects.Task,
        image: ImageInfo,
        dependencies: TaskDependencies,
        mounted: NodeMounts,
        *,
        mode: Userns,
        copy_files: FileCopier,
    ) -> _Files:
        sources = self._policy.check(task)
        lower = self._images.use(image, task)
        binds = files.write_task_files(
            self._records.directory(task.id),
            task,
            node=self.node(),
            gateway=self._host_gateway,
            addresses=files.own_addresses(task, dependencies.networks),
            secrets=dependencies.secrets,
            configs=dependencies.configs,
        )
        task_mounts = mounts.build_mounts(
            task,
            image,
            lower,
            node=self.node(),
            volumes=self._storage.volumes,
            mounted=mounted.points,
            binds=sources,
            has_quota=bool(self._policy.quota_group(task)),
            copy_files=copy_files,
        )
        upper, work = self._storage.snapshots.prepare(container_key(task), mounted.points.get("/"))
        if not any(Path(upper).iterdir()):
            write_init_files(upper, lower)
        if mode is not Userns.OFF:
            userns.shift_files((bind.source for bind in binds), userns.id_shift(task))
            task_mounts = tuple(userns.idmapped(mount, mounted.image_layers) for mount in task_mounts)
        self._storage.logs.create(task)
        return _Files(
            image,
            OverlayRootfs(lower=tuple(lower), upper=str(upper), work=str(work)),
            mounts.with_files([*task_mounts, *self._sockets.mounts(task, self.node())], binds),
            userns=mode,
            apparmor_profile=self._apparmor.profile_for(task.spec.container.privileges),
            secret_env=tuple(files.secret_variables(task, self.node(), dependencies.secrets, dependencies.configs)),
        )

    def _release_files(self, task: objects.Task, kept_volumes: Collection[str]) -> None:
        files.remove_secret_files(self._records.directory(task.id))
        self._storage.release(task, kept_volumes)

    # ---- configuration -----------------------------------------------------------------------------

    def _assemble(self, task: objects.Task, prepared_files: _Files, netns_path: str | None) -> PreparedTask:
        spec = task.spec.container
        image = prepared_files.image.config
        arguments = process.arguments(spec, image)
        if not arguments:
            raise TaskFailure(
                f"no command is specified, and image {spec.image} has none; add a command",
                types.FAILURE_REASON_START,
            )
        config = container_config(task, image, arguments, prepared_files.mounts, self.node())
        if not prepared_files.is_adopted:
            # Append the secrets last, because the last entry for a variable wins.
            config.env += prepared_files.secret_env
            apply_privileges(config, task)
            if prepared_files.userns is not Userns.OFF:
                userns.add_namespace(config, userns.id_shift(task))
            config.apparmor_profile = prepared_files.apparmor_profile
            if problem := hostname_problem(config.hostname):
                raise TaskFailure(f"{problem}: set a shorter hostname", types.FAILURE_REASON_START)
        volumes = volumes_by_target(task, image.volumes, self.node())
        return PreparedTask(
            image_id=prepared_files.image.id,
            userns=prepared_files.userns,
            volumes=volumes,
            subvolumes=sorted(filter(self._storage.volumes.is_subvolume, set(volumes.values()))),
            request=ContainerRequest(
                config=config,
                rootfs=prepared_files.rootfs,
                netns_path=netns_path,
                log=log_options(task, self._storage.logs.path(container_key(task)), self._storage.logs.files_per_log),
                user=user_of(spec, image),
                init=spec.init,
                stdin=spec.open_stdin,
                stdin_closable=task.spec.standalone.stdin_once,
                groups=tuple(group for group in spec.groups if not group.isdecimal()),
                quota_group=self._policy.quota_group(task),
                sidecar_target=task.target_task_id,
            ),
            health=plan_health(spec.healthcheck, image.healthcheck, image.shell),
            stop_signal=stop_signal(task, image),
            stop_grace_s=(spec.stop_grace_ms if spec.HasField("stop_grace_ms") else defaults.STOP_GRACE_MS) / 1000,
        )
