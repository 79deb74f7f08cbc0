"""``orch env``: sets, lists and removes the variables that are stored with a stack."""

import argparse
import os
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, Final

import orch
from orch_cli.commands.stack.deploy import add_apply_options, after_failure, grant_question, wait_for_release
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.credential_files import read_variables
from orch_cli.options.stack_files import printing_problems
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.plan import format_plan
from orch_cli.output.waiting import Waiter
from orch_compose.syntax.report import Cause
from orch_model.stored_variables import VARIABLE_NAME, Variable, list_variables
from orch_proto.control_pb2 import CHANGE_KIND_NONE, GetStackSourceResponse
from orch_support.text import did_you_mean

_VARIABLES: Final = Listing[Variable](
    columns=(
        Column("Name", "NAME", lambda variable: variable.name),
        Column("Source", "SOURCE", lambda variable: variable.origin.value),
        Column("Used", "USED", lambda variable: "yes" if variable.is_used else "no"),
    ),
    quiet="Name",
)


def _add_stack_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name of the stack")


def _add_change_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dry-run", action="store_true", help="show the plan, and change nothing")
    add_apply_options(parser)
    parser.set_defaults(atomic=False)


def _configure_set(parser: argparse.ArgumentParser) -> None:
    _add_stack_argument(parser)
    parser.add_argument(
        "assignments",
        nargs="*",
        metavar="NAME=VALUE",
        help="a variable to store; a name alone takes its value from the environment",
    )
    parser.add_argument(
        "--env-file",
        action="append",
        default=[],
        metavar="FILE",
        help="store all variables of a file such as .env; - reads standard input (repeatable)",
    )
    _add_change_options(parser)


def _run_set(arguments: argparse.Namespace) -> Coroutine[Any, Any, int]:
    # Read the files before the event loop starts, because after that Ctrl-C cannot interrupt a blocking read.
    if "=" in arguments.stack:
        raise UsageError("cannot set the variables", "no stack was given", "use: orch env set STACK NAME=VALUE")
    variables: dict[str, str] = {}
    for path in arguments.env_file:
        variables |= read_variables(path)
    for number, word in enumerate(arguments.assignments, start=1):
        name, value = _assignment(word, number)
        variables[name] = value
    if not variables:
        raise UsageError("cannot set the variables", "none was given", "add NAME=VALUE, or --env-file FILE")
    return _change(arguments, variables, ())


def _assignment(word: str, number: int) -> tuple[str, str]:
    """Parses an argument ``NAME=VALUE`` or ``NAME``. Errors give its `number`, because it may be a password."""
    name, equals, value = word.partition("=")
    what = f"cannot set variable number {number}"
    if not VARIABLE_NAME.fullmatch(name):
        raise UsageError(what, "its name is not valid", "write NAME=VALUE, with letters, digits and _ in the name")
    if not equals and name not in os.environ:
        raise UsageError(what, "it has no value, and is not in the environment", "write NAME=VALUE")
    value = value if equals else os.environ[name]
    if value != value.encode(errors="replace").decode():
        raise UsageError(what, "its value is not valid UTF-8", "put binary data into a secret")
    return name, value


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    _add_stack_argument(parser)
    parser.add_argument("names", nargs="+", metavar="NAME", help="name of a stored variable")
    parser.epilog = "As in a deploy, the variable then gets its value from the environment, or the file's default."
    _add_change_options(parser)


async def _run_rm(arguments: argparse.Namespace) -> int:
    return await _change(arguments, {}, arguments.names)


async def _change(arguments: argparse.Namespace, variables: Mapping[str, str], removed: Sequence[str]) -> int:
    """Shows the plan for a change of variables, deploys it as a new release, and waits for that release."""
    name = arguments.stack
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        source = await cluster.stacks.source(name)
        stack = _edited(source, variables, removed)
        for variable in sorted(stack.source.local_variables.keys() & set(removed)):
            note(f"{variable} now has the value from your environment, until the next deploy")
        if source.release != source.current_release:
            note(f"Starting from release {source.release}, because release {source.current_release} has not succeeded")
        plan = await cluster.stacks.plan(stack)
        warn(*stack.warnings, *plan.warnings)
        print("\n".join(format_plan(name, plan, with_compose_differences=False)), flush=True)
        if arguments.dry_run or all(change.change == CHANGE_KIND_NONE for change in plan.changes):
            return EXIT_OK
        if not arguments.yes:
            await _confirm_likely_mistakes(cluster, source, stack, waiter)
        confirm = grant_question(name, waiter, arguments)
        deployment = await cluster.stacks.deploy(stack, timeout_s=waiter.left_s, confirm=confirm)
        warn(*(warning for warning in deployment.warnings if warning not in plan.warnings))
        if not stack.spec.services:
            print(f"Stack {name} has no services yet. Its first `orch deploy` will use the variables.")
            return EXIT_OK
        status = await wait_for_release(
            cluster, deployment, waiter, arguments, retry="correct the value and set it again"
        )
        if status == EXIT_OK:
            return await waiter.wait_for_routes(cluster, name)
        serving = (await cluster.stacks.source(name)).release
        if serving != deployment.release:
            note(f"The change is not stored: stack {name} keeps the variables of release {serving}")
        return await after_failure(cluster, deployment, arguments, status)


async def _confirm_likely_mistakes(
    cluster: orch.Client, source: GetStackSourceResponse, stack: orch.LoadedStack, waiter: Waiter
) -> None:
    """Asks before a change creates a stack whose name looks mistyped, or replaces a value with an empty string.

    Raises:
        CliError: the user has declined, or there is no terminal to ask on.
    """
    name = stack.spec.name
    what = f"cannot change the variables of stack {name}"
    if not source.release:
        hint = did_you_mean(name, (each.annotations.name for each in await cluster.stacks.list()))
        why = f"it does not exist yet ({hint})"
        if hint and not waiter.ask(f"Stack {name} does not exist yet ({hint}). Create it?", what, why):
            raise CliError("nothing was changed")
    if any(warning.cause == Cause.UNSET_VARIABLE for warning in stack.warnings):
        why = "the stack file would get an empty string for a variable that it still uses"
        if not waiter.ask("Deploy with an empty value?", what, why):
            raise CliError("nothing was changed")


def _edited(source: GetStackSourceResponse, variables: Mapping[str, str], removed: Sequence[str]) -> orch.LoadedStack:
    try:
        with printing_problems():
            return orch.edit_stack(source, variables=variables, removed_variables=removed, environment=os.environ)
    except CliError as error:
        error.what = f"cannot change the variables of stack {source.running.name}"
        error.advice = "nothing was changed; correct the value and try again"
        if removed:
            command = f"{removed[0]}=VALUE orch env rm {source.running.name} {removed[0]}"
            error.advice = f"nothing was changed; to let deploys set a required variable, give it a value: {command}"
        raise


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    _add_stack_argument(parser)
    add_list_options(parser, quiet="names")
    parser.epilog = "Values are never shown. SOURCE says where the release that serves got each value."


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        source = await cluster.stacks.source(arguments.stack)
    if not source.release:
        what = f"cannot list the variables of stack {arguments.stack}"
        raise CliError(what, "there is no stack with this name", "list them with orch stack ls")
    print_listing(_VARIABLES, _VARIABLES.rows(list_variables(source.source)), arguments)
    return EXIT_OK


SET: Final = CommandHandler(_configure_set, _run_set)
LS: Final = CommandHandler(_configure_ls, _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)
