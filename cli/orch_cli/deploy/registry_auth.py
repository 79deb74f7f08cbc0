"""``--with-registry-auth``: sends the user's registry credentials with the stack, as Docker does."""

from __future__ import annotations

from orch_cli.errors import CliError
from orch_model.images.image_mounts import all_images
from orch_model.images.registries import login_name, registry_of
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.specs_pb2 import SecretSpec, StackSpec
from orch_proto.types_pb2 import Annotations
from orch_support import docker_credentials


def local_login(registry: str) -> RegistryLogin | None:
    """Returns the user's credentials for a registry, if any.

    Raises:
        CliError: the credentials file or a credential helper is unusable.
    """
    try:
        found = docker_credentials.find(registry)
    except docker_credentials.DockerConfigError as error:
        advice = "log in again (docker login, podman login), or omit --with-registry-auth"
        raise CliError(f"cannot read the credentials for {registry}", str(error), advice) from error
    if found is None:
        return None
    return RegistryLogin(
        registry=registry, username=found.username, password=found.password, identity_token=found.identity_token
    )


def add_credentials(spec: StackSpec) -> None:
    """Adds the local credentials for the stack's registries to its secrets.

    Raises:
        CliError: the credentials file or a credential helper is unusable.
    """
    images = [each.image for service in spec.services for each in all_images(service.task.container)]
    for registry in sorted(set(map(registry_of, images))):
        if login := local_login(registry):
            name = login_name(registry, spec.name)
            data = login.SerializeToString(deterministic=True)
            spec.secrets.append(SecretSpec(annotations=Annotations(name=name), data=data, registry=registry))
