"""The `client.containers` handle, which creates and finds standalone containers."""

import copy
import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._connection.reconnect import repeating
from orch._containers.container import Container, ContainerNotStartedError, watch_container
from orch._containers.like import spec_like
from orch._containers.networks import expected_owner, resolve_network, set_attachment
from orch._images.handle import Images
from orch._networks import Networks
from orch._objects import require_lists
from orch._services import Services
from orch._tasks.handle import Tasks
from orch._tasks.process import ExecResult
from orch_docker.documents import Document
from orch_docker.networks import LOCAL_NETWORKS
from orch_docker.standalone import publish_exposed_ports, random_name, read_standalone_spec
from orch_model.network.features import NONE
from orch_model.services.modes import is_standalone
from orch_model.services.releases import is_paused_by_failure
from orch_model.services.revisions import has_fallback
from orch_proto import defaults
from orch_proto.control_pb2 import CreateRequest, Spec
from orch_proto.objects_pb2 import ROLLOUT_PHASE_FAILED, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import NetworkAttachmentConfig
from orch_rpc.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
    rpc_errors,
)


def container_spec(
    image: str, command: Sequence[str] = (), *, name: str = "", env: Mapping[str, str] | None = None
) -> ServiceSpec:
    """Returns a container spec with the defaults of ``docker run``, to pass to `Containers.create`.

    For other settings, edit the returned spec.

    Args:
        image: the image, which is pulled if no node has it.
        command: replaces the image's command, but not its entrypoint.
        name: the container's name and DNS name. The default is a random name. A team member should pass the result of
            `Containers.new_name` instead.
        env: environment variables.

    Raises:
        InvalidArgument: `command` is a string instead of a list.
    """
    require_lists(command=command)
    variables = [f"{key}={value}" for key, value in (env or {}).items()]
    body = Document({"Image": image, "Cmd": list(command), "Env": variables})
    return read_standalone_spec(body, name or random_name(), "")[0]


class Containers:
    """Creates, runs and finds standalone containers, which are not part of a service.

    To read their logs or run commands in them, use `Tasks`. For a team member, generated container names start with the
    team's name. Each team has its own default network for containers.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def new_name(self) -> str:
        """Returns a random container name that this user may use. For a team member, it starts with the team's name."""
        return random_name(await self._connection.team())

    async def run(
        self,
        image: str | ServiceSpec,
        command: Sequence[str] = (),
        *,
        env: Mapping[str, str] | None = None,
        input: bytes = b"",  # noqa: A002 -- as in subprocess.run
    ) -> ExecResult:
        """Runs a container to completion on any node, removes it, and returns its exit code and output.

        `input` is sent to the container's standard input, and the other arguments are as in `container_spec`.
        Alternatively, `image` can be a complete spec, such as the result of `like`; `command` and `env` are then
        ignored.

        Raises:
            ContainerNotStartedError: no node can run the container, or its command could not be started.
            ResourceExhausted: the output exceeds 16 MiB.
        """
        if isinstance(image, str):
            image = container_spec(image, command, name=await self.new_name(), env=env)
        spec = copy.deepcopy(image)
        spec.task.standalone.auto_remove = True
        spec.task.standalone.stdin_once = spec.task.container.open_stdin = bool(input)
        async with self.create(spec) as container:
            try:
                async with Tasks(self._connection).attach(container.task.id, stdin=bool(input)) as process:
                    await container.start()
                    return await process.communicate(input)
            finally:
                await container.remove(force=True)

    async def like(
        self, service: str, command: Sequence[str] = (), *, name: str = "", overrides: ServiceSpec | None = None
    ) -> ServiceSpec:
        """Returns the spec of a one-off container with the settings of a service, to pass to `run` or `create`.

        The container gets the service's pinned image, environment, secrets, configs, networks, mounts, limits and
        placement, but not its ports, routes, aliases, health check, hooks or restart policy.

        Args:
            service: the service's name or ID.
            command: replaces the service's command, but not its entrypoint.
            name: the container's name. The default is ``SERVICE-run-`` and a random suffix.
            overrides: a spec from `container_spec`, to use instead of `command`. Its settings take precedence over the
                service's, but its image and name are ignored.

        Raises:
            NotFound: there is no such service.
        """
        found = await Services(self._connection).get(service)
        if has_fallback(found):
            what = f"the container is like the new revision of {found.spec.annotations.name}, which is not stable yet"
            self._connection.on_notice(Notice(what, advice=_release_advice(found), is_warning=True))
        spec = spec_like(found, overrides or container_spec(found.spec.task.container.image, command))
        suffix = random_name("-run")
        spec.annotations.name = (
            name or found.spec.annotations.name[: defaults.SERVICE_NAME_LENGTH - len(suffix)] + suffix
        )
        return spec

    @asynccontextmanager
    async def create(self, spec: ServiceSpec) -> AsyncIterator[Container]:
        """Creates a container from a `container_spec`, and yields it once it is ready for `Container.start`.

        The container is not removed when the ``async with`` block ends.

        Raises:
            AlreadyExists: the name is taken.
            ContainerNotStartedError: the container cannot run, and has been removed again.
            OutcomeUnknown: contact with the managers was lost. The container may exist.
        """
        request = CreateRequest(spec=Spec(service=spec))
        publish_exposed_ports(request.spec.service)
        for attachment in request.spec.service.task.networks:
            # Look up the owner only for the default network, because the lookup lists all teams.
            if attachment.target == defaults.STANDALONE_NETWORK:
                owner = await expected_owner(self._connection, spec)
                attachment.target = await resolve_network(self._connection, attachment.target, owner)
        try:
            with rpc_errors("create the container"):
                created = await self._connection.control.Create(request)
        except AlreadyExists as error:
            reason = "the name is already in use by a container or service"
            raise AlreadyExists(error.what, reason, "remove it, or choose another name") from error
        async with AsyncExitStack() as stack:
            try:
                container = await stack.enter_async_context(
                    watch_container(self._connection, created.object.service.id)
                )
                container.warnings += created.warnings
                try:
                    await container.prepare()
                    if spec.task.standalone.publish_all:
                        await self._publish_image_ports(container)
                except ContainerNotStartedError, InvalidArgument, PermissionDenied:
                    await container.remove(volumes=True)
                    raise
            except Unavailable as error:
                what = f"container {spec.annotations.name} was created, but its state is unknown"
                raise OutcomeUnknown(what, error.why, "once a manager responds, start or remove it") from error
            yield container

    async def _publish_image_ports(self, container: Container) -> None:
        """Publishes the ports that the container's image exposes, as ``docker run -P`` does.

        These ports are known only once the node has the image. They are added by an update of the spec, so they pass
        the same admission checks as any other port.
        """
        [image] = await Images(self._connection).inspect(container.task.status.image_id, node=container.task.node_id)
        exposed = Document(json.loads(image.config_json)).child("config").child("ExposedPorts").raw

        def edit(spec: ServiceSpec) -> None:
            if publish_exposed_ports(spec, exposed):
                spec.task.force_update += 1  # The task that has been prepared lacks these ports, so replace it.

        await container.edit(edit)
        await container.prepare()

    async def remove_if_stopped(self, container: str | Task) -> bool:
        """Removes a container unless it is running, and returns whether the container is gone.

        The removal is retried if a change of leader interrupts it.
        """

        async def attempt() -> bool:
            with suppress(NotFound):
                async with self.open(container) as opened:
                    if opened.is_running:
                        return False
                    await opened.remove()
            return True

        return await repeating(self._connection, attempt)

    @asynccontextmanager
    async def open(self, container: str | Task) -> AsyncIterator[Container]:
        """Yields an existing container, given its name, its ID or one of its tasks.

        Raises:
            NotFound: there is no such container.
        """
        container_id = await self.find_id(container) if isinstance(container, str) else container.service_id
        if not container_id:
            raise NotFound(
                f"cannot find container '{container}'",
                "no container from orch run has this name or ID",
                "list them with orch ps -a",
            )
        async with watch_container(self._connection, container_id) as found:
            yield found

    async def find_id(self, reference: str) -> str | None:
        """Returns the full ID of a container, given its name, its ID or a task's ID, or None if there is no match."""
        with suppress(NotFound):
            service = await Services(self._connection).get(reference)
            if is_standalone(service):
                return service.id
        with suppress(NotFound):
            task = await Tasks(self._connection).get(reference)
            if is_standalone(task):
                return task.service_id
        return None

    async def connect(self, target: str, network: str | NetworkAttachmentConfig) -> Service:
        """Connects a container or a service to a network.

        For a service, this starts a rolling update. A container keeps running, and is connected by the time the call
        returns.

        Args:
            target: the name or ID of a container or service.
            network: the network's name or ID, or a `NetworkAttachmentConfig` to also set aliases or addresses.

        Returns:
            The container or service as it was before the change.

        Raises:
            AlreadyExists: the target is already connected to the network.
            FailedPrecondition: the target's network mode rules out other networks, or the node could not apply the
                change.
        """
        attachment = NetworkAttachmentConfig(target=network) if isinstance(network, str) else copy.copy(network)
        return await self._set_attachment(target, attachment.target, attachment)

    async def disconnect(self, target: str, network: str) -> Service:
        """Disconnects a container or a service from a network, and returns it as it was before the change.

        As with `connect`, a service starts a rolling update, and a container keeps running.

        Raises:
            FailedPrecondition: the target is not connected to the network.
        """
        return await self._set_attachment(target, network, None)

    async def _set_attachment(self, target: str, reference: str, attachment: NetworkAttachmentConfig | None) -> Service:
        service = await Services(self._connection).get(await self.find_id(target) or target)
        if service.spec.task.container.namespaces.network == NONE and reference in (NONE, LOCAL_NETWORKS[NONE].id):
            # Accept "none" as a no-op: tools that recreate a container disconnect and reconnect every network it shows.
            return service
        reference = await resolve_network(self._connection, reference, service.team)
        network = await Networks(self._connection).get(reference)
        if attachment is not None:
            attachment.target = network.id
        await set_attachment(self._connection, service, network, attachment)
        return service


def _release_advice(service: Service) -> str:
    """Returns the advice for a user who runs a one-off container from a service whose new revision is not stable.

    It suggests a rollback only if the rollout has failed. A rollout that is still in progress is not worth undoing for
    the sake of a container.
    """
    name = service.spec.annotations.name
    if service.rollout.phase == ROLLOUT_PHASE_FAILED or is_paused_by_failure(service):
        return f"for the stable revision, first run: orch rollback {name}"
    return f"to see the progress of its rollout, run: orch explain {name}"
