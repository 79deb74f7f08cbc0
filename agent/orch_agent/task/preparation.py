"""Prepares everything that a task needs to start: its image, files, volumes, network and runtime configuration.

Files are prepared in a thread while the network is being attached. Both steps are safe to repeat after an agent
restart.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from orch_agent.assignments import AssignedObjects
from orch_agent.client_threads import run_for_stack
from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.gateway.task_sockets import TaskSockets
from orch_agent.host.cdi import CdiSpecifications
from orch_agent.id_ranges import IdShift
from orch_agent.runtime import ContainerRequest
from orch_agent.task.dependencies import TaskDependencies, select_dependencies
from orch_agent.task.health import HealthPlan, plan_health
from orch_agent.task.images import TaskImages
from orch_agent.task.kept_containers import KeptContainer, KeptContainers
from orch_agent.task.networks import TaskNetworks
from orch_agent.task.orphans import check_not_orphaned, move_to_volume
from orch_agent.task.quota_groups import group_of
from orch_agent.task.record import TaskRecords
from orch_agent.task.setup import files, mounts, process, userns
from orch_agent.task.setup.apparmor import AppArmor
from orch_agent.task.setup.binds import BindSource, NodePolicy
from orch_agent.task.setup.container_config import container_config, log_options, stop_signal, user_of
from orch_agent.task.setup.devices import apply_devices
from orch_agent.task.setup.files import write_init_files
from orch_agent.task.setup.privileges import apply_privileges, check_policy
from orch_agent.volumes.mount_points import MountPoints
from orch_agent.volumes.store import VolumeError, VolumeInUse, VolumeNotFound, VolumeStore
from orch_images.layers.snapshots import Snapshots
from orch_images.model import ImageInfo
from orch_model.access.paths import path_problems
from orch_model.images.image_mounts import image_mounts, mounted_image
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, container_key, hostname_problem, volumes_by_target
from orch_model.volumes.anonymous import anonymous_prefix
from orch_model.volumes.drivers import file_system_of
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_runtime.config import Mount
from orch_runtime.plan import OverlayRootfs
from orch_support import loggers
from orch_support.cancellation import TaskGroup

log = loggers.get("task")


@dataclass(frozen=True, slots=True)
class PreparedTask:
    """A task that is ready to start. Durations are in seconds."""

    image_id: str
    request: ContainerRequest
    health: HealthPlan | None
    stop_signal: int
    stop_grace_s: float
    #: The names of its volumes, by path.
    volumes: Mapping[str, str] = field(default_factory=dict)
    #: The hooks of its devices that run on the node, by name.
    node_hooks: Mapping[str, list[Any]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Files:
    """The result of preparing a task's file systems."""

    image: ImageInfo
    rootfs: OverlayRootfs
    mounts: tuple[Mount, ...]
    is_adopted: bool = False
    id_shift: IdShift | None = None
    apparmor_profile: str = ""
    secret_env: tuple[str, ...] = field(default=(), repr=False)


class TaskPreparer:
    """Sets up and releases the resources that tasks need on this node.

    Args:
        node: returns the node's values for templates.
        assigned: returns the current assignments.
        images, networks: provide those of each task.
        snapshots, volumes, containers: the node's stores.
        volume_users: returns the tasks and containers that use a volume.
        mount_points: mounts images, and volumes with driver options.
        records: provides each task's directory.
        sockets: provides the Docker API to tasks.
        log_dir: the directory for container logs.
        host_gateway: the address that replaces ``host-gateway``.
        helper_cgroups: returns the cgroups in which a process's memory is charged to a quota group.
        cdi: describes the node's devices.
        denied: the privileges that this node refuses.
        is_userns_default: whether tasks get a user namespace by default.
        daemon_dirs: the directories that hold the daemon's state, keys and sockets.
    """

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        assigned: Callable[[], AssignedObjects],
        images: TaskImages,
        networks: TaskNetworks,
        snapshots: Snapshots,
        volumes: VolumeStore,
        containers: KeptContainers,
        volume_users: Callable[[str], list[str]],
        mount_points: MountPoints,
        records: TaskRecords,
        sockets: TaskSockets,
        log_dir: Path,
        host_gateway: str,
        helper_cgroups: Callable[[str], Awaitable[list[str]]],
        cdi: CdiSpecifications | None = None,
        denied: Collection[str] = (),
        is_userns_default: bool = False,
        daemon_dirs: Collection[str] = (),
    ) -> None:
        self.node = node
        self._assigned_objects = assigned
        self._images = images
        self.networks = networks
        self._snapshots = snapshots
        self._volumes = volumes
        self._containers = containers
        self._volume_users = volume_users
        self._mount_points = mount_points
        self._records = records
        self._sockets = sockets
        self._log_dir = log_dir
        self._host_gateway = host_gateway
        self._helper_cgroups = helper_cgroups
        self._apparmor = AppArmor()
        self.cdi = cdi or CdiSpecifications(())
        self._denied = denied
        self._is_userns_default = is_userns_default
        self._daemon_dirs = daemon_dirs

    def log_path(self, key: str) -> Path:
        """Returns the path of the current log file for a `container_key`, or for the ID of an assigned task."""
        task = self._assigned_objects().tasks.get(key)
        return self._log_dir / (container_key(task) if task else key) / "container.log"

    def dependencies(self, task: objects.Task) -> TaskDependencies:
        """Returns a task's dependencies from the current assignments."""
        return select_dependencies(task, self._assigned_objects())

    async def prepare(self, task: Task, dependencies: TaskDependencies, *, files_only: bool = False) -> PreparedTask:
        """Prepares a task. Idempotent for the same dependencies.

        With `files_only`, it gets no network, and the caller must ensure that no run has the writable layer mounted.

        Raises:
            TaskFailure: something that the task needs is missing or not valid.
        """
        if problem := next(path_problems(task, self.node()), ""):
            raise TaskFailure(problem, types.FAILURE_REASON_START)
        if not files_only:
            await self._containers.acquire(container_key(task), task.id)
        attaching = asyncio.create_task(asyncio.sleep(0) if files_only else self.networks.attach(task, dependencies))
        try:
            image = await self._images.ensure(task, self._check_policy)
            if is_standalone(task):
                await self._keep(task, image)
            mounted = await self._mount_images(task) | await self._mount_volumes(task, image)
            mounted |= await self._mount_layer(task)
            prepared_files = await run_for_stack(task, self._prepare_files, task, image, dependencies, mounted)
            self._sockets.open(task)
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
        """Rebuilds the settings needed to monitor and stop a container that is already running."""
        await self._containers.acquire(container_key(task), task.id)
        try:
            self._sockets.open(task)
        except TaskFailure as error:  # no reason to stop the container
            log.warning("task.no_docker_api", task=task.id, why=str(error))
        image = await asyncio.to_thread(self._images.resolve, task)
        return self._assemble(
            task, _Files(image, OverlayRootfs(lower=(), upper="", work=""), (), is_adopted=True), None
        )

    async def release(self, task: objects.Task) -> None:
        """Removes the task's secret files and mounts. Its log and record stay, as do a standalone container's files."""
        try:
            self._sockets.close(task.id)
            await run_for_stack(task, self._release_files, task)
            if task.spec.container.mounts or task.spec.container.storage_size_bytes:
                await self._mount_points.release(lambda task_id: task_id == task.id)
        finally:
            self._containers.release(container_key(task), task.id)

    def retain_containers(self, local: Iterable[objects.Task], group: TaskGroup) -> None:
        """Starts removing the standalone containers that have neither an assigned task nor one among `local`."""
        if self._containers.records:
            keys, assigned_in = set(map(container_key, self._assigned_objects().tasks.values())), self._assigned_in()
            self._containers.note_assigned(keys, assigned_in, group)
            delete = partial(self._delete_container, assigned_in)
            self._containers.retain(keys.union(map(container_key, local)), group, delete)

    def _assigned_in(self) -> str:
        return f"{self.node().id}/{self._assigned_objects().leadership_id}"

    async def sweep_mounts(self, live: Collection[str]) -> None:
        """Removes the mounts that a previous agent left behind for deleted tasks. `live` may grow while this runs."""
        await self._mount_points.release(lambda task_id: task_id not in live)

    def sweep(self, live: Collection[str]) -> None:
        """Removes the root file systems of tasks that are not alive. Those of standalone containers stay."""
        self._snapshots.sweep({*live, *self._containers.records})

    def sweep_logs(self, known: Collection[str]) -> None:
        """Removes the logs of tasks that the leader no longer knows."""
        if self._log_dir.exists():
            for directory in self._log_dir.iterdir():
                if directory.name not in known and directory.name not in self._containers.records:
                    files.remove_task_files(directory)

    def forget(self, task_id: str) -> None:
        """Removes the log of a task that is no longer assigned."""
        files.remove_task_files(self._log_dir / task_id)

    async def _mount_images(self, task: objects.Task) -> dict[str, Path]:
        """Fetches and mounts the images of a task's image mounts; returns their mount points by target."""
        mounted = {}
        for mount in image_mounts(task.spec.container):
            holder = objects.Task(id=task.id, stack_id=task.stack_id)
            holder.spec.container.CopyFrom(mounted_image(task.spec.container, mount))
            image = await self._images.ensure(holder, self._check_policy)
            layers = await asyncio.to_thread(self._images.use, image)
            try:
                mounted[mount.target] = await self._mount_points.mount_image(task.id, image.id, layers)
                if mount.image.subpath:
                    await self._mount_points.check_subpath(mounted[mount.target], mount.image.subpath)
            except (VolumeError, OSError) as error:
                raise TaskFailure(f"cannot mount image {mount.source}: {error}", types.FAILURE_REASON_MOUNT) from error
        return mounted

    async def _mount_volumes(self, task: objects.Task, image: ImageInfo) -> dict[str, Path]:
        if not any(map(file_system_of, task.spec.container.mounts)):
            return {}
        await asyncio.to_thread(self._check_policy, task)
        layers = await asyncio.to_thread(self._images.use, image)
        try:
            cgroups = await self._helper_cgroups(self._quota_group(task))
        except (LinkRefused, LinkLost) as error:
            raise TaskFailure(f"cannot mount volumes: {error}", types.FAILURE_REASON_MOUNT) from error
        return await mounts.mount_volumes(task, layers, node=self.node(), points=self._mount_points, cgroups=cgroups)

    def _quota_group(self, task: objects.Task) -> str:
        return group_of(self._records.policy.teams, task.team)

    async def _mount_layer(self, task: objects.Task) -> dict[str, Path]:
        """Mounts a file system of size `storage_opt.size` for the writable layer, which has the target "/".

        If none is mounted, the size limit is enforced by monitoring the layer instead.
        """
        if size_bytes := task.spec.container.storage_size_bytes:
            key = container_key(task)
            backing_file = self._snapshots.backing_file(key)
            try:
                if not self._snapshots.upper(key).exists():  # an earlier run has written there
                    return {"/": await self._mount_points.mount_layer(task, backing_file, size_bytes)}
            except VolumeError as error:
                if is_standalone(task) and backing_file.exists():
                    message = f"cannot mount the container's files ({backing_file}): {error}"
                    raise TaskFailure(message, types.FAILURE_REASON_MOUNT) from error
                log.warning("task.no_hard_disk_limit", task=task.id, why=str(error), instead="the layer is monitored")
        return {}

    # ---- in a thread -------------------------------------------------------------------------------

    def layers(self, task: objects.Task) -> tuple[Path, tuple[str, ...], str]:
        """Returns a prepared task's writable layer, its image's layers, topmost first, and its image's ID."""
        upper = self._snapshots.upper(container_key(task))
        if not upper.exists():
            upper = self._mount_points.layer_point(container_key(task)) / upper.name
        return upper, self._images.store.lower_dirs(image := self._images.resolve(task)), image.id

    def _check_policy(self, task: objects.Task) -> dict[int, BindSource]:
        policy = NodePolicy(self._denied, self._records.policy.teams, self._daemon_dirs)
        return check_policy(task, policy, self.node())

    async def _keep(self, task: objects.Task, image: ImageInfo) -> None:
        if (key := container_key(task)) not in self._containers.records:
            await asyncio.to_thread(check_not_orphaned, key, self._volumes)
        volumes = sorted(volumes_by_target(task, image.config.volumes, self.node()).values())
        assigned_in = before.assigned_in if (before := self._containers.records.get(key)) else self._assigned_in()
        kept = KeptContainer(task.service_name, image.id, volumes, task.spec.standalone.auto_remove, assigned_in)
        await self._containers.save(key, kept)

    def _prepare_files(
        self, task: objects.Task, image: ImageInfo, dependencies: TaskDependencies, mounted: dict[str, Path]
    ) -> _Files:
        sources = self._check_policy(task)
        lower = self._images.use(image)
        binds = files.write_task_files(
            self._records.directory(task.id),
            task,
            node=self.node(),
            gateway=self._host_gateway,
            secrets=dependencies.secrets,
            configs=dependencies.configs,
        )
        task_mounts = mounts.build_mounts(
            task,
            image,
            lower,
            node=self.node(),
            volumes=self._volumes,
            mounted=mounted,
            binds=sources,
            has_quota=bool(self._quota_group(task)),
        )
        upper, work = self._snapshots.prepare(container_key(task), mounted.get("/"))
        if not any(Path(upper).iterdir()):
            write_init_files(upper, lower)
        if shift := userns.id_shift(task, by_default=self._is_userns_default):
            userns.shift_files((bind.source for bind in binds), shift)
            images = [mounted[mount.target] for mount in image_mounts(task.spec.container)]
            task_mounts = tuple(userns.idmapped(mount, images) for mount in task_mounts)
        self.log_path(container_key(task)).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        return _Files(
            image,
            OverlayRootfs(lower=tuple(lower), upper=str(upper), work=str(work)),
            mounts.with_files([*task_mounts, *self._sockets.mounts(task, self.node())], binds),
            id_shift=shift,
            apparmor_profile=self._apparmor.profile_for(task.spec.container.privileges),
            secret_env=tuple(files.secret_variables(task, self.node(), dependencies.secrets, dependencies.configs)),
        )

    def _release_files(self, task: objects.Task) -> None:
        files.remove_secret_files(self._records.directory(task.id))
        if not is_standalone(task):
            self._snapshots.remove(task.id)
            # A container may have them through --volumes-from.
            self._remove_anonymous_volumes(task.id, lambda volume: list(self._containers.users(volume)))

    def _delete_container(self, assigned_in: str, key: str, container: KeptContainer) -> None:
        if container.assigned_in != assigned_in:
            parts = {"layer": self._snapshots.upper(key).parent, "log": self._log_dir / key}
            move_to_volume(key, container.name, parts, self._volumes)
            return
        self._snapshots.remove(key)
        self.forget(key)
        if container.auto_remove:
            self._remove_anonymous_volumes(key, self._volume_users)

    def _remove_anonymous_volumes(self, key: str, users: Callable[[str], list[str]]) -> None:
        for name in self._volumes.names(anonymous_prefix(key)):
            with contextlib.suppress(VolumeNotFound, VolumeInUse):
                self._volumes.remove(name, users=users)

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
            config.env += prepared_files.secret_env  # The last entry of a name wins.
            apply_privileges(config, task)
            if prepared_files.id_shift:
                userns.add_namespace(config, prepared_files.id_shift)
            config.apparmor_profile = prepared_files.apparmor_profile
            if problem := hostname_problem(config.hostname):
                raise TaskFailure(f"{problem}: set a shorter hostname", types.FAILURE_REASON_START)
        return PreparedTask(
            image_id=prepared_files.image.id,
            volumes=volumes_by_target(task, image.volumes, self.node()),
            request=ContainerRequest(
                config=config,
                rootfs=prepared_files.rootfs,
                netns_path=netns_path,
                log=log_options(task, self.log_path(container_key(task))),
                user=user_of(spec, image),
                init=spec.init,
                stdin=spec.open_stdin,
                stdin_closable=task.spec.standalone.stdin_once,
                groups=tuple(group for group in spec.groups if not group.isdecimal()),
                quota_group=self._quota_group(task),
                partner=task.partner_task_id,
            ),
            health=plan_health(spec.healthcheck, image.healthcheck, image.shell),
            stop_signal=stop_signal(task, image),
            stop_grace_s=(spec.stop_grace_ms if spec.HasField("stop_grace_ms") else defaults.STOP_GRACE_MS) / 1000,
        )
