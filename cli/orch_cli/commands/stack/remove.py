"""``orch stack rm`` and ``orch down``: remove stacks, and on request their volumes."""

import argparse
from collections.abc import Sequence
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_ERROR, EXIT_OK, CliError, UsageError, format_error, note, print_error
from orch_cli.handler import CommandHandler
from orch_cli.options.stack_files import add_lookup_options, stack_names
from orch_cli.output.listing import table_lines
from orch_cli.output.plan import change_lines
from orch_cli.output.waiting import Waiter, add_wait_options
from orch_cli.questions import add_yes_option
from orch_model.volumes.policies import SLOT
from orch_proto.control_pb2 import StackVolume
from orch_support.text import counted


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stacks", metavar="STACK", nargs="+", help="name or ID of a stack")
    _add_options(parser)


def _configure_down(parser: argparse.ArgumentParser) -> None:
    text = "names of stacks, or the files of one stack (default: $COMPOSE_FILE, stack.yml or compose.yaml)"
    parser.add_argument("stacks", metavar="STACK|FILE", nargs="*", help=text)
    add_lookup_options(parser)
    _add_options(parser)


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "-v",
        "--volumes",
        action="store_true",
        help="also delete the stack's volumes and their data, after listing them and asking",
    )
    add_yes_option(parser, "deleting volumes")
    add_wait_options(parser, "the removal to finish")


async def _run_down(arguments: argparse.Namespace) -> int:
    arguments.stacks = stack_names(arguments, arguments.stacks)
    return await _run_rm(arguments)


async def _run_rm(arguments: argparse.Namespace) -> int:
    if arguments.volumes and arguments.detach:
        raise UsageError("nothing was removed", "--volumes has to wait until the tasks have exited", "omit --detach")
    waiter = Waiter(arguments)
    status = EXIT_OK
    names = list(dict.fromkeys(arguments.stacks))
    async with connect(arguments, waiter.on_notice) as cluster:
        volumes = await _agree_on_volumes(cluster, names, waiter, is_agreed=arguments.yes) if arguments.volumes else {}
        for name in names:
            try:
                status = await _remove(cluster, name, waiter, volumes.get(name)) or status
                if volumes and waiter.is_interrupted:
                    note(format_error(f"the volumes of stack {name} were not deleted", "", "repeat the command"))
                    return EXIT_ERROR
                if volumes:
                    await _delete_volumes(cluster, name, volumes[name])
            except orch.OrchError as error:
                print_error(error)
                status = EXIT_ERROR
    return status


async def _agree_on_volumes(
    cluster: orch.Client, stacks: Sequence[str], waiter: Waiter, *, is_agreed: bool
) -> dict[str, list[StackVolume]]:
    """Prints the volumes of the stacks to be removed, and asks the user to confirm their deletion.

    `is_agreed` (``--yes``) skips the prompt.

    Returns:
        The copies of each stack's volumes, by stack name.

    Raises:
        CliError: the user did not confirm.
    """
    volumes = {name: await cluster.stacks.volumes(name) for name in stacks}
    copies = [copy for listed in volumes.values() for copy in listed]
    if copies:
        rows = [[copy.name, copy.node, _action(copy)] for copy in copies]
        print(*table_lines(["VOLUME", "NODE", "ACTION"], rows), sep="\n", flush=True)
    if is_agreed:
        return volumes
    count = len({copy.name for copy in copies if not copy.keep_reason and not copy.obstacle})
    question = f"Remove {', '.join(stacks)}, and delete the data of {counted(count, 'volume')}?"
    if not waiter.ask(question, "nothing was removed", "--volumes deletes data"):
        raise CliError("nothing was removed")
    return volumes


def _action(copy: StackVolume) -> str:
    if copy.keep_reason:
        return f"keep: {copy.keep_reason}"
    return f"keep for now: {copy.obstacle}" if copy.obstacle else "delete"


async def _remove(cluster: orch.Client, name: str, waiter: Waiter, volumes: Sequence[StackVolume] | None) -> int:
    try:
        removal = await cluster.stacks.remove(name, wait=False)
    except orch.NotFound:
        if not volumes:
            note(f"Nothing found in stack: {name}")
        return EXIT_OK
    for line in change_lines(removal.changes):
        print(line, flush=True)
    updates = cluster.stacks.follow_removal(removal, timeout_s=waiter.timeout_s)
    status = await waiter.wait(cluster, updates, f"the removal of the stack {name}", f"orch stack ps {name}", name)
    if removal.kept_volumes and volumes is None:
        names = ", ".join(removal.kept_volumes).replace(SLOT, "*")
        note(f"volumes and their data were kept: {names}")
    return status


async def _delete_volumes(cluster: orch.Client, stack: str, listed: Sequence[StackVolume]) -> None:
    def show(copy: StackVolume) -> None:
        if copy.keep_reason:
            print(f"Kept volume {copy.name} on {copy.node}: {copy.keep_reason}", flush=True)
        else:
            print(f"Deleted volume {copy.name} on {copy.node}", flush=True)

    await cluster.stacks.remove_volumes(stack, listed, on_result=show)


RM: Final = CommandHandler(_configure_rm, _run_rm)
DOWN: Final = CommandHandler(_configure_down, _run_down)
