"""Derives a call from each gRPC method and each of its kinds of request, and points its fields at the fixtures."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf import message_factory
from grpc_health.v1 import health_pb2

from orch_model.builds import session
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesResponse
from orch_proto.node_pb2 import RelayOutput
from orch_rpc.caller_categories import Callers
from orch_rpc.channels import tls_channel
from orch_rpc.method_access import METHODS, Method
from support.exhaustion import fixtures as hostile
from support.exhaustion.calls import UPLOAD_BYTES, Call, Outcome, Request
from support.exhaustion.fixtures import NAME, NEW_NAME, STACK, Fixtures, User
from support.rpc import contract

#: The codes with which a request is turned away before it gets at a fixture.
_REFUSALS: Final = {"INVALID_ARGUMENT", "NOT_FOUND", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED"}
#: Makes a client accept next to nothing of an answer that it does not read.
_SMALL_WINDOW: Final = (("grpc.http2.lookahead_bytes", 1024),)
_ZEROS: Final = bytes(defaults.RELAY_CHUNK_BYTES)
#: A request has the fields of a dict, as the constructor of a protobuf message takes them.
_Fields = dict[str, Any]


def _values(fixtures: Fixtures) -> dict[str, Sequence[Any]]:
    """Returns the values to try, by the name of a field or by MESSAGE.FIELD. Other fields are left empty."""
    task, images = fixtures.task, [NAME, *fixtures.remote_images]
    return {
        **dict.fromkeys(("target", "targets", "service", "services", "volumes"), (NAME,)),
        **dict.fromkeys(("follow", "sizes", "describe", "with_config", "stdout", "stderr", "interactive"), (True,)),
        "name": [NAME, STACK],
        "reference": images,
        "references": [NAME],
        "stack": [STACK],
        "id": [task.service_id],
        "service_id": [task.service_id],
        "service_ids": [task.service_id],
        "task_ids": [task.id],
        "node": [task.node_id],
        "image_id": [task.spec.container.image_digest],
        "registry": [each.partition("/")[0] for each in fixtures.remote_images],
        "username": ["user"],
        "password": ["password"],
        "path": [hostile.DIRECTORY],
        "port": [hostile.PORT],
        "command": [["/bin/cat", "/dev/zero"]],
        "tail_lines": [-1],
        "replicas": [1],
        "from_release": [1],
        "to_release": [1],
        "step_ms": [10_000],
        "KillCall.signal": ["CONT"],
        "ImageTagCall.source": [NAME],
        "ImageTagCall.target": [NEW_NAME],
        "ImageCommitCall.reference": [NEW_NAME],
        "ImageImportCall.reference": [NEW_NAME],
        "VolumeTransfer.name": [NAME, NEW_NAME],
        "VolumeTransfer.target": [""],
        "LogsRequest.stack": [""],
        "ApplyStackRequest.spec": [fixtures.stack_spec],
        "CreateRequest.spec": [{"config": {"annotations": {"name": NEW_NAME}, "data": bytes(1_000_000)}}],
        "UpdateRequest.spec": [{"service": fixtures.service.spec}],
        "UpdateRequest.version_index": [fixtures.service.meta.version_index],
        # These fields turn a request into another one.
        **dict.fromkeys(("rollback", "edit", "source", "logins", "new_volume", "filters", "input"), ()),
        "ExecStart.call": (),
    }


def _filled(message: Any, values: dict[str, Sequence[Any]]) -> Iterator[tuple[str, _Fields]]:
    """Yields every combination of values for a message, each with the kind of request that its oneof `call` selects."""
    kinds = message.oneofs_by_name.get("call")
    plain = [field for field in message.fields if kinds is None or field.containing_oneof != kinds]
    for kind in kinds.fields if kinds else [None]:
        choices = {field.name: list(_choices(field, values)) for field in (*plain, kind) if field is not None}
        choices = {name: each for name, each in choices.items() if each}
        for combination in itertools.product(*choices.values()):
            label = kind.name if kind else "".join(label for label, _ in combination)
            yield label, {name: value for name, (_, value) in zip(choices, combination, strict=True)}


def _choices(field: Any, values: dict[str, Sequence[Any]]) -> Iterator[tuple[str, Any]]:
    """Yields the values to try for one field. A field that selects a kind of object or transfer gets all of them."""
    known = values.get(f"{field.containing_type.name}.{field.name}", values.get(field.name))
    choices: list[tuple[str, Any]] = []
    if known is not None:
        choices = [("", each) for each in known if _fits(field, each)]
    elif field.enum_type and field.name in ("kind", "kinds"):
        choices = [("", each.number) for each in field.enum_type.values if each.number]
    elif field.message_type and not field.message_type.GetOptions().map_entry:
        choices = list(_filled(field.message_type, values))
    for label, value in choices:
        yield label, _as_field_value(field, value)


def _fits(field: Any, value: Any) -> bool:
    """Returns whether a field can take a value, which may have been meant for a namesake of another type."""
    try:
        message_factory.GetMessageClass(field.containing_type)(**{field.name: _as_field_value(field, value)})
    except TypeError, ValueError:
        return False
    return True


def _as_field_value(field: Any, value: Any) -> Any:
    return [value] if field.is_repeated and not isinstance(value, list) else value


def _descriptors() -> dict[str, Any]:
    """Returns the methods that a manager serves. Users reach those of the daemon only through the gateway."""
    health = health_pb2.DESCRIPTOR.services_by_name["Health"]
    methods = contract.methods() | {f"/{health.full_name}/{each.name}": each for each in health.methods}
    return {path: each for path, each in methods.items() if each.containing_service.name != "Daemon"}


def _refusal(answer: Any) -> str:
    """Returns the refusal in an answer that carries a node's error, or an empty string."""
    errors = []
    if isinstance(answer, RelayOutput):
        errors = [answer.error]
    elif isinstance(answer, CallNodesResponse):
        errors = [each.result.error for each in answer.answers]
    return "".join(error.message for error in errors if error.code in _REFUSALS)


class GrpcCalls:
    """Makes the calls of a manager's gRPC API. Use `connected`."""

    def __init__(self, fixtures: Fixtures) -> None:
        self._fixtures = fixtures
        self._descriptors = _descriptors()
        #: Two channels for each user: one that reads, and one that does not.
        self._channels: dict[tuple[str, bool], grpc.aio.Channel] = {}

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Keeps the channels of all users open for the duration of the block."""
        fixtures = self._fixtures
        address = f"{fixtures.playground.node.address}:{defaults.MANAGER_PORT}"
        async with AsyncExitStack() as stack:
            for user in (fixtures.reader, fixtures.member, fixtures.operator, *fixtures.bystanders):
                credentials = grpc.ssl_channel_credentials(user.roots, user.key, user.certificate)
                for reads, options in ((True, ()), (False, _SMALL_WINDOW)):
                    channel = tls_channel(address, credentials, options)
                    self._channels[user.name, reads] = await stack.enter_async_context(channel)
            yield

    def channel(self, user: User) -> grpc.aio.Channel:
        """Returns a channel on which a user makes ordinary calls."""
        return self._channels[user.name, True]

    def all(self) -> Iterator[Call]:
        """Yields every call, and then two that stall the uploads of all methods at once."""
        for path, descriptor in self._descriptors.items():
            values = _values(self._fixtures)
            by_kind: dict[str, list[Any]] = {}
            request_type = message_factory.GetMessageClass(descriptor.input_type)
            is_for_users = METHODS[path].callers & (Callers.READ | Callers.DEPLOY | Callers.ADMIN)
            for kind, fields in _filled(descriptor.input_type, values) if is_for_users else [("", {})]:
                by_kind.setdefault(kind, []).append(request_type(**fields))
            for kind, messages in by_kind.items():
                yield self._call(METHODS[path], kind, messages)
        member = self._fixtures.member
        paths = [path for path in self._descriptors if METHODS[path].callers & member.category]
        # An unknown field of 8 MiB makes a request large, whichever method gets it.
        large = b"\xfa\xff\x7f\x80\x80\x80\x04" + bytes(8 << 20)
        for name, sent in (("requests that never arrive", []), ("large requests", [large])):
            requests = [Request(member, partial(self._send, member, path, sent, ends=False)) for path in paths]
            yield Call(name, requests, is_permitted=False)

    def _call(self, method: Method, kind: str, messages: list[Any]) -> Call:
        """Returns a call that a reader and a team member make, and an administrator if neither of them may."""
        fixtures = self._fixtures
        callers = Callers.NOBODY
        for message in messages:
            callers |= method.callers & (method.variants(message) if method.variants else method.callers)
        users = [fixtures.reader, fixtures.member]
        # The administrators' own writes, such as a migration, are about the cluster and would end the test.
        is_about_cluster = method.writes and not kind
        if Callers.ADMIN in callers and not callers & (Callers.READ | Callers.DEPLOY) and not is_about_cluster:
            users.append(fixtures.operator)
        is_upload = "input" in messages[0].DESCRIPTOR.fields_by_name and self._descriptors[method.path].client_streaming
        upload = list(_upload(type(messages[0]), kind)) if is_upload else []
        requests = [
            Request(
                user, partial(self._send, user, method.path, [message.SerializeToString(), *upload], ends=not upload)
            )
            for user in users
            for message in messages
        ]
        return Call(f"{method.name} {kind}".strip(), requests, any(user.category in callers for user in users))

    async def _send(self, user: User, path: str, messages: list[bytes], outcome: Outcome | None, *, ends: bool) -> None:
        """Sends messages to a method, followed by the end of the requests if `ends` is set. See `Request.send`."""
        answer_type = message_factory.GetMessageClass(self._descriptors[path].output_type)
        # On the wire, every method is a stream in both directions.
        call: Any = self._channels[user.name, outcome is not None].stream_stream(path)()

        async def write() -> None:
            with suppress(grpc.RpcError, asyncio.InvalidStateError):
                for message in messages:
                    await call.write(message)
                if ends:
                    await call.done_writing()

        writing = asyncio.create_task(write())
        try:
            if outcome is None:
                await asyncio.Event().wait()
                return
            async for data in call:
                outcome.received_bytes += len(data)
                if len(data) < defaults.SMALL_REQUEST_BYTES:
                    outcome.refusal += _refusal(answer_type.FromString(data))
        except grpc.aio.AioRpcError as error:
            if outcome is not None and error.code().name in _REFUSALS:
                outcome.refusal = str(error.details())
        finally:
            call.cancel()
            writing.cancel()


def _upload(request_type: Any, kind: str) -> Iterator[bytes]:
    """Yields the messages of an upload that is far from complete: the start of an archive, or of a build's request."""
    start = hostile.endless_archive()
    if kind == "image_build":
        start = session.REQUEST + session.FRAME_BYTES_MAX.to_bytes(4, "big")
    yield request_type(input={"data": start}).SerializeToString()
    yield from itertools.repeat(request_type(input={"data": _ZEROS}).SerializeToString(), UPLOAD_BYTES // len(_ZEROS))
