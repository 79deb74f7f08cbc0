"""The handle for registry credentials, which the cluster stores as secrets."""

from __future__ import annotations

import asyncio
import builtins

from orch._connection.connection import Connection
from orch._images.transfer import transfer
from orch._secrets_configs import Secrets
from orch_model.images.image_mounts import all_images
from orch_model.images.registries import login_name, registry_of
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.control_pb2 import CreateRequest, Spec, UpdateRequest
from orch_proto.node_pb2 import RegistryCheckCall, RegistryLogin, RelayCall
from orch_proto.objects_pb2 import Secret
from orch_proto.specs_pb2 import SecretSpec, ServiceSpec, StackSpec
from orch_proto.types_pb2 import Annotations
from orch_rpc.errors import InvalidArgument, NotFound
from orch_support import docker_credentials


class Registries:
    """The credentials with which nodes pull images. A registry is named ``HOST[:PORT]``, and Docker Hub ``docker.io``.

    Credentials belong to the whole cluster (`login`), or to a stack or service that was deployed with them.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._secrets = _Logins(connection)

    async def list(self) -> builtins.list[Secret]:
        """Returns the secrets that hold credentials, without their data. ``spec.registry`` names the registry."""
        return [secret for secret in await self._secrets.list() if secret.spec.registry]

    async def check(self, login: RegistryLogin, *, node: str = "") -> None:
        """Tries credentials from a node, by default the manager's, and stores nothing.

        Raises:
            Unauthenticated: the registry rejects them.
        """
        call = RelayCall(registry_check=RegistryCheckCall(login=login))
        await transfer(self._connection, call, f"log in to {login.registry}", node)

    async def login(self, registry: str, username: str, password: str) -> None:
        """Checks credentials and stores them for the whole cluster, in place of earlier ones.

        Raises:
            Unauthenticated: the registry rejects them.
        """
        login = RegistryLogin(registry=registry, username=username, password=password)
        await self.check(login)
        await self._secrets.put(_secret(login))

    async def logout(self, registry: str) -> None:
        """Removes the credentials that `login` stored.

        Raises:
            NotFound: there are none.
        """
        try:
            await self._secrets.remove(login_name(registry))
        except NotFound as error:
            why, advice = "the cluster has no credentials for it", "`orch registry ls` lists the stored credentials"
            raise NotFound(f"cannot log out of {registry}", why, advice) from error


async def credentials_for(spec: StackSpec | ServiceSpec, login: RegistryLogin | None = None) -> list[SecretSpec]:
    """Returns the secrets that let nodes pull the images of a stack, or the image of a service.

    There is at most one for each registry. Those of a stack go into its ``secrets``.

    Args:
        spec: the stack or service. A service's credentials belong to its stack if it has one.
        login: the credentials. The default is what ``docker login`` has stored on this machine.

    Raises:
        InvalidArgument: Docker's configuration file or a credential helper is unusable.
    """
    if isinstance(spec, StackSpec):
        images = [each.image for service in spec.services for each in all_images(service.task.container)]
        owner, labels = spec.name, {}
    else:
        images, stack = [spec.task.container.image], spec.annotations.labels.get(NAMESPACE_LABEL, "")
        owner, labels = stack or spec.annotations.name, {NAMESPACE_LABEL: stack} if stack else {}
    registries = sorted(set(map(registry_of, images)))
    logins = [login] if login else [await asyncio.to_thread(_local_login, registry) for registry in registries]
    return [_secret(each, owner, labels) for each in logins if each]


class _Logins(Secrets):
    async def put(self, secret: SecretSpec) -> None:
        name = secret.annotations.name
        if present := [each.id for each in await self.list(name=name) if each.spec.annotations.name == name]:
            await self._update(UpdateRequest(id=present[0], spec=Spec(secret=secret)), name)
        else:
            await self._create(CreateRequest(spec=Spec(secret=secret)), name)


def _secret(login: RegistryLogin, owner: str = "", labels: dict[str, str] | None = None) -> SecretSpec:
    annotations = Annotations(name=login_name(login.registry, owner), labels=labels)
    data = login.SerializeToString(deterministic=True)
    return SecretSpec(annotations=annotations, data=data, registry=login.registry)


def _local_login(registry: str) -> RegistryLogin | None:
    try:
        found = docker_credentials.find(registry)
    except docker_credentials.DockerConfigError as error:
        advice = "log in again (docker login, podman login), or omit --with-registry-auth"
        raise InvalidArgument(f"cannot read the credentials for {registry}", str(error), advice) from error
    if found is None:
        return None
    return RegistryLogin(
        registry=registry, username=found.username, password=found.password, identity_token=found.identity_token
    )
