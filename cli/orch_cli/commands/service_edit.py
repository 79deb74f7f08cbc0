"""``orch service create|update``: builds a service's spec from command-line flags and applies it."""

import argparse
import os
from collections.abc import Sequence
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.values import set_default_monitor
from orch_cli.output.plan import grant_lines
from orch_cli.output.waiting import Waiter, add_wait_options
from orch_cli.service_flags.editing import add_spec_flags, build_spec, given_flags
from orch_model.access.privileges import required_by_container
from orch_model.access.risks import ORDINARY_PRIVILEGES, is_root_equivalent
from orch_proto.control_pb2 import Grant
from orch_proto.objects_pb2 import Network, Service
from orch_proto.specs_pb2 import ServiceSpec


def _configure(parser: argparse.ArgumentParser, command: str) -> None:
    add_wait_options(parser)
    parser.add_argument(
        "--with-registry-auth", action="store_true", help="send the local docker login credentials to the nodes"
    )
    parser.add_argument("--no-resolve-image", action="store_true", help=argparse.SUPPRESS)
    add_spec_flags(parser, command)


def _configure_create(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] IMAGE [COMMAND ...]"
    _configure(parser, "create")


def _configure_update(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [OPTIONS] SERVICE"
    parser.add_argument("reference", metavar="SERVICE", help="name, ID or ID prefix")
    parser.add_argument("--rollback", action="store_true", help="return to the last successful revision")
    _configure(parser, "update")


def spec_from(
    arguments: argparse.Namespace, current: ServiceSpec | None = None, networks: Sequence[Network] = ()
) -> tuple[ServiceSpec, list[str]]:
    """Builds a service spec from the flags of ``orch service create|update``, and returns (spec, warnings).

    For an update, the flags are applied to `current`, the existing spec. ``ORCH_MONITOR`` provides the default for how
    long a rollout monitors new tasks.
    """
    spec, warnings = build_spec(arguments, current, networks)
    set_default_monitor([spec], os.environ.get("ORCH_MONITOR", ""))
    return spec, warnings


async def _run_create(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    spec, warnings = spec_from(arguments)
    spec.annotations.name = spec.annotations.name or f"service_{os.urandom(4).hex()}"
    async with connect(arguments, waiter.on_notice) as cluster:
        created = await cluster.services.create(
            spec, registry_auth=arguments.with_registry_auth, timeout_s=waiter.left_s
        )
        _print_grants(created.value, ())
        _print_result(created.value.id, [*warnings, *created.warnings], arguments)
        status = await waiter.wait_for_services(cluster, [created.value])
        if status != EXIT_OK:
            return status
        return await waiter.wait_for_routes(cluster, [created.value])


async def _run_update(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    if arguments.rollback and (given_flags(arguments) or arguments.force or arguments.no_healthcheck):
        raise UsageError("--rollback cannot be combined with other changes", "", "roll back first, then update")
    async with connect(arguments, waiter.on_notice) as cluster:
        before = required_by_container((await cluster.services.get(arguments.reference)).spec.task.container)
        if arguments.rollback:
            updated = await cluster.services.rollback(arguments.reference, registry_auth=arguments.with_registry_auth)
        else:
            updated = await _apply_flags(cluster, arguments, waiter.left_s)
        _print_grants(updated.value, before)
        _print_result(updated.value.spec.annotations.name, updated.warnings, arguments)
        status = await waiter.wait_for_services(cluster, [updated.value], rolling_back=arguments.rollback)
        if status != EXIT_OK:
            return status
        return await waiter.wait_for_routes(cluster, [updated.value])


async def _apply_flags(
    cluster: orch.Client, arguments: argparse.Namespace, timeout_s: float
) -> orch.WriteResult[Service]:
    networks = await cluster.networks.list()
    warnings: list[str] = []

    def edit(spec: ServiceSpec) -> None:
        edited, warnings[:] = spec_from(arguments, spec, networks)
        spec.CopyFrom(edited)

    updated = await cluster.services.edit(
        arguments.reference, edit, registry_auth=arguments.with_registry_auth, timeout_s=timeout_s
    )
    return orch.WriteResult(updated.value, (*updated.warnings, *warnings))


def _print_grants(service: Service, before: Sequence[str]) -> None:
    added = [
        item
        for item in required_by_container(service.spec.task.container)
        if item not in (*before, *ORDINARY_PRIVILEGES)
    ]
    name = service.spec.annotations.name
    grants = [Grant(service=name, privilege=item, is_root_equivalent=is_root_equivalent(item)) for item in added]
    if grants and not service.team:
        note("\n".join(["Granted:", *grant_lines(grants)]))


def _print_result(result: str, warnings: Sequence[str], arguments: argparse.Namespace) -> None:
    if arguments.no_resolve_image:
        warn("--no-resolve-image has no effect: the manager pins the image")
    warn(*warnings)
    print(result, flush=True)


CREATE: Final = CommandHandler(_configure_create, _run_create, options_first=True)
UPDATE: Final = CommandHandler(_configure_update, _run_update)
