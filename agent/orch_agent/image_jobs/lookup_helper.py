"""A helper process that asks a registry for an image's digest, or checks credentials with it."""

from orch_agent.image_jobs.failures import status_code
from orch_agent.image_jobs.messages import CheckLogin, Resolved, ResolveImage
from orch_agent.image_jobs.platforms import platform_messages
from orch_images import reference
from orch_images.errors import ImageError
from orch_images.registry.credentials import to_login
from orch_images.registry.errors import RegistryDenied
from orch_images.registry.pull import check_login, describe, remote_config, resolve
from orch_proto import node_pb2 as calls
from orch_support.helper_protocol import AgentChannel, Done, HelperError, serve


def resolve_image(call: calls.ImageResolveCall) -> calls.ImageResolveResult:
    """Asks the registry for an image reference's current digest, and returns the reference pinned to it.

    If the call asks for them, the result also has the exposed ports and the volumes, or the manifest and the
    platforms.
    """
    login = to_login(call.login)
    if not call.describe:
        pinned = resolve(call.reference, login=login)
        if not call.with_config:
            return calls.ImageResolveResult(pinned_reference=pinned)
        config = remote_config(pinned, login)
        return calls.ImageResolveResult(
            pinned_reference=pinned,
            exposed_ports=[port[:32] for port in config.exposed_ports[:256]],
            volumes=calls.ImageVolumes(paths=[path[:256] for path in config.volumes[:256]]),
        )
    found, platforms = describe(call.reference, login, call.known_digest)
    return calls.ImageResolveResult(
        pinned_reference=f"{reference.parse(call.reference).name}@{found.digest}",
        manifest=calls.ManifestDescriptor(
            digest=found.digest, size_bytes=found.size_bytes, media_type=found.media_type
        ),
        platforms=platform_messages(platforms),
    )


def _work(request: ResolveImage | CheckLogin, _agent: AgentChannel) -> Resolved | Done:
    try:
        if isinstance(request, ResolveImage):
            return Resolved(resolve_image(calls.ImageResolveCall.FromString(request.call)).SerializeToString())
        check_login(request.login)
    except ImageError as error:
        is_login_refused = isinstance(request, CheckLogin) and isinstance(error, RegistryDenied)
        raise HelperError("UNAUTHENTICATED" if is_login_refused else status_code(error), str(error)) from error
    return Done()


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, ResolveImage | CheckLogin, _work)
