"""Calls the gRPC services that buildx offers during a build, for files, secrets, logins and SSH agents."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, Final
from urllib.parse import quote_plus, urlsplit

import grpc
from google.protobuf.message import Message

from orch import FailedPrecondition, InvalidArgument
from orch_gateway.docker.buildx.channel import Call, CallFailed, Channel
from orch_gateway.docker.buildx.limits import waiting_for
from orch_model.images.registries import DEFAULT_REGISTRY
from orch_proto import buildkit_pb2 as buildkit
from orch_proto.node_pb2 import RegistryLogin

#: The limit on paths and ignore patterns in one transfer. Each is sent as a header, and all of them are encoded in one
#: iteration of the event loop.
_PATTERNS_MAX: Final = 10_000
_ABSENT: Final = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.UNIMPLEMENTED)


@contextmanager
def client_errors(what: str) -> Iterator[None]:
    """Turns a `CallFailed` in the block into an `OrchError` that says buildx did not deliver `what`."""
    try:
        yield
    except CallFailed as error:
        raise FailedPrecondition(f"cannot get {what} from buildx", str(error)) from error


class BuildxSession:
    """Fetches a build's files, secrets, registry logins and SSH agents from the gRPC services that buildx offers."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def diff_copy(
        self, directory: str, *, paths: Sequence[str] = (), excluded: Sequence[str] = ()
    ) -> Call[buildkit.Packet]:
        """Asks buildx to send a directory, or only some paths in it, and returns the streaming call.

        buildx resolves the symlinks in `paths`, and leaves out files that match the patterns in `excluded`.

        Raises:
            InvalidArgument: there are too many paths and patterns.
        """
        if len(paths) + len(excluded) > _PATTERNS_MAX:
            why = f".dockerignore and the Dockerfile name more than {_PATTERNS_MAX} paths"
            raise InvalidArgument("cannot ask buildx for the build context", why, "use wildcards")
        metadata = []
        for key, values in (("dir-name", [directory]), ("followpaths", paths), ("exclude-patterns", excluded)):
            metadata.append((f"{key}-encoded", "1"))
            metadata += [(key, quote_plus(value)) for value in values]
        return self._channel.call("/moby.filesync.v1.FileSync/DiffCopy", buildkit.Packet, metadata)

    async def upload(self, url: str) -> AsyncGenerator[bytes]:
        """Yields the chunks of buildx's standard input, which it offers under `url`. Works only once."""
        metadata = [("urlpath", quote_plus(urlsplit(url).path, safe="/"))]
        with closing(self._channel.call("/moby.upload.v1.Upload/Pull", buildkit.BytesMessage, metadata)) as call:
            while True:
                with client_errors("the build context"):
                    async with waiting_for("the build context"):
                        message = await call.read()
                if message is None:
                    return
                yield message.data

    async def secret(self, name: str) -> bytes | None:
        """Returns the value of a build secret, or None if buildx has no secret with this name."""
        method, request = "/moby.buildkit.secrets.v1.Secrets/GetSecret", buildkit.GetSecretRequest(id=name)
        response = await self._ask(f"the secret {name}", method, request, buildkit.GetSecretResponse)
        return None if response is None else bytes(response.data)

    async def login(self, registry: str) -> RegistryLogin | None:
        """Returns buildx's credentials for a registry, or None if it has none."""
        request = buildkit.CredentialsRequest(host="registry-1.docker.io" if registry == DEFAULT_REGISTRY else registry)
        method = "/moby.filesync.v1.Auth/Credentials"
        response = await self._ask(f"the login for {registry}", method, request, buildkit.CredentialsResponse)
        if response is None or not response.secret:
            return None
        if response.username:
            return RegistryLogin(registry=registry, username=response.username, password=response.secret)
        return RegistryLogin(registry=registry, identity_token=response.secret)

    async def has_agent(self, name: str) -> bool:
        """Returns whether buildx forwards an SSH agent with this name."""
        method, request = "/moby.sshforward.v1.SSH/CheckAgent", buildkit.CheckAgentRequest(id=name)
        absent = (*_ABSENT, grpc.StatusCode.UNKNOWN)  # buildx answers UNKNOWN if it only has other agents
        return await self._ask(f"the SSH agent {name}", method, request, buildkit.Empty, absent) is not None

    async def agent(self, name: str, requests: AsyncIterable[bytes]) -> AsyncGenerator[bytes]:
        """Forwards requests to one of the client's SSH agents, and yields the agent's replies."""
        metadata = [("buildkit.ssh.id", quote_plus(name))]
        call = self._channel.call("/moby.sshforward.v1.SSH/ForwardAgent", buildkit.BytesMessage, metadata)

        async def send() -> None:
            async for data in requests:
                await call.write(buildkit.BytesMessage(data=data))

        sending = asyncio.create_task(send())
        try:
            with client_errors(f"the SSH agent {name}"):
                while (message := await call.read()) is not None:
                    yield message.data
        finally:
            sending.cancel()
            call.close()

    async def _ask(
        self, what: str, method: str, request: Message, response: Any, absent: Sequence[grpc.StatusCode] = _ABSENT
    ) -> Any:
        """Makes a unary gRPC call to buildx and returns the response.

        Returns None if the call fails with one of the codes in `absent`, which mean that buildx lacks the item.
        """
        with client_errors(what), closing(self._channel.call(method, response)) as call:
            try:
                async with waiting_for(what):
                    await call.write(request, is_last=True)
                    return await call.read()
            except CallFailed as error:
                if error.code not in absent:
                    raise
        return None
