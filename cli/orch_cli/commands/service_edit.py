"""``orch service create`` and ``orch service update``."""

from __future__ import annotations

import argparse
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from orch import Registries
from orch_cli.commands.service import add_wait_options, wait_for_services
from orch_cli.commands.stack.deploy import APPLY_TIMEOUT_S, parse_timeout_s
from orch_cli.connection import calling, control
from orch_cli.deploy.pruning import wait_for_removal
from orch_cli.errors import UsageError
from orch_cli.handler import CommandHandler
from orch_cli.queries import fetch, get, note
from orch_cli.service_flags.editing import add_spec_flags, build_spec, given_flags
from orch_proto.control_pb2 import CreateRequest, Spec, UpdateRequest, UpdateResponse
from orch_proto.objects_pb2 import Network, Service
from orch_proto.specs_pb2 import SecretSpec, ServiceSpec, StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_NETWORK, OBJECT_KIND_SERVICE
from orch_rpc.errors import OutOfDate

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_UPDATE_RETRIES: Final = 4


def _configure(parser: argparse.ArgumentParser, command: str) -> None:
    add_wait_options(parser)
    parser.add_argument(
        "--with-registry-auth", action="store_true", help="send the local docker login credentials to the nodes"
    )
    parser.add_argument("--no-resolve-image", action="store_true", help="has no effect: the manager pins the image")
    add_spec_flags(parser, command)


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] IMAGE [COMMAND ...]"
    _configure(parser, "create")


def _configure_update(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] SERVICE"
    parser.add_argument("reference", metavar="SERVICE", help="name, ID or ID prefix")
    parser.add_argument("--rollback", action="store_true", help="revert to the previous version")
    _configure(parser, "update")


async def _run_create(arguments: argparse.Namespace) -> int:
    started, timeout_s = time.monotonic(), parse_timeout_s(arguments.timeout)
    spec, warnings = build_spec(arguments)
    spec.annotations.name = spec.annotations.name or f"service_{os.urandom(4).hex()}"
    async with control(arguments.host) as stub:
        await wait_for_removal(stub, StackSpec(services=[spec]), started + timeout_s)
        with calling(f"create the service {spec.annotations.name}"):
            request = CreateRequest(spec=Spec(service=spec), credentials=await _credentials(spec, arguments))
            response = await stub.Create(request, timeout=APPLY_TIMEOUT_S)
        _print_result(response.object.service.id, [*warnings, *response.warnings], arguments)
        return await wait_for_services(stub, [response.object.service], arguments, started)


async def _run_update(arguments: argparse.Namespace) -> int:
    started = time.monotonic()
    parse_timeout_s(arguments.timeout)  # fails before anything changes
    if arguments.rollback and (given_flags(arguments) or arguments.force or arguments.no_healthcheck):
        raise UsageError("--rollback cannot be combined with other changes", "", "roll back first, then update")
    async with control(arguments.host) as stub:
        response = await _update(stub, arguments)
        service = response.object.service
        _print_result(service.spec.annotations.name, list(response.warnings), arguments)
        return await wait_for_services(stub, [service], arguments, started, rolling_back=arguments.rollback)


async def _update(stub: ControlAsyncStub, arguments: argparse.Namespace) -> UpdateResponse:
    """Applies the flags to the current spec, and starts over if the service changes meanwhile."""
    for _ in range(_UPDATE_RETRIES):
        with suppress(OutOfDate):
            return await _try_update(stub, arguments)
    return await _try_update(stub, arguments)


async def _try_update(stub: ControlAsyncStub, arguments: argparse.Namespace) -> UpdateResponse:
    networks = [item for item in await fetch(stub, OBJECT_KIND_NETWORK) if isinstance(item, Network)]
    service = await get(stub, OBJECT_KIND_SERVICE, arguments.reference)
    assert isinstance(service, Service)
    spec, warnings = (
        (service.previous_spec, []) if arguments.rollback else build_spec(arguments, service.spec, networks)
    )
    request = UpdateRequest(
        kind=OBJECT_KIND_SERVICE,
        id=service.id,
        version_index=service.meta.version_index,
        rollback=arguments.rollback,
        spec=None if arguments.rollback else Spec(service=spec),
        credentials=await _credentials(spec, arguments),
    )
    with calling(f"update the service {arguments.reference}"):
        response: UpdateResponse = await stub.Update(request, timeout=APPLY_TIMEOUT_S)
    response.warnings.extend(warnings)
    return response


async def _credentials(spec: ServiceSpec, arguments: argparse.Namespace) -> SecretSpec | None:
    return next(iter(await Registries.credentials_for(spec)), None) if arguments.with_registry_auth else None


def _print_result(result: str, warnings: list[str], arguments: argparse.Namespace) -> None:
    if arguments.no_resolve_image:
        note("warning: --no-resolve-image has no effect: the manager pins the image")
    for warning in warnings:
        note(f"warning: {warning}")
    print(result, flush=True)


CREATE: Final = CommandHandler(_configure_create, _run_create, options_first=True)
UPDATE: Final = CommandHandler(_configure_update, _run_update)
