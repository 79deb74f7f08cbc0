"""``orch completion bash|zsh|fish``: prints the completion script for a shell.

The shtab library generates the scripts. They list every command and flag, so they complete these without starting
Python. The shell files beside this module add the lookup of object names, and the option syntax that shtab does not
support.
"""

import argparse
import re
from importlib import resources
from typing import Any, Final

import shtab

from orch_cli.commands.completion import KINDS
from orch_cli.dispatch import describe_commands
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler

#: What to complete for the arguments whose metavar does not reveal it, keyed by (command, flag or metavar). An empty
#: string completes nothing.
_EXCEPTIONS: Final = {
    ("cluster init", "--default-addr-pool"): "",
    ("image build", "--network"): "",
    ("image build", "PATH"): "directory",
    ("system inspect", "NAME"): "service,task,node,network",
    ("task cp", "SOURCE"): "file",
    ("task cp", "DESTINATION"): "file",
}


def _kinds(group: str, command: str, action: argparse.Action) -> str:
    """Returns what the shell should offer for a command's argument, usually inferred from its metavar.

    The result is a comma-separated list of ``file``, ``directory`` and kinds of objects, such as ``service,task``. It
    is empty if there is nothing to offer.
    """
    metavar = str(action.metavar or action.dest)
    flag = next((name for name in action.option_strings if name.startswith("--")), "")
    exception = _EXCEPTIONS.get((f"{group} {command}", flag or metavar))
    if exception is not None:
        return exception
    if action.nargs == 0 or group == "playground":  # a playground's nodes are not those of the selected cluster
        return ""
    words = [part.partition("=")[0].lower() for part in metavar.split("|")]
    if words[0] == "name" and flag:  # The flag gives the kind, as in --secret-add NAME.
        words = [flag.removeprefix("--").removesuffix("-add").removesuffix("-rm")]
    elif words[0] == "name" and command not in ("create", "import"):  # The group gives the kind, as in secret rm NAME.
        words = [group]
    if group != "user" and "user" in words:  # Outside `orch user`, USER means a user of a container or a registry.
        return ""
    return ",".join(word for word in words if word in (*KINDS, "file", "directory"))


def _completer(kinds: str) -> Any:
    """Returns the settings that tell shtab how each shell completes an argument.

    `kinds` is ``file``, ``directory`` or a comma-separated list of kinds of objects.
    """
    if kinds in ("file", "directory"):
        return shtab.CHOICE_FUNCTIONS[kinds]
    # In bash, shtab cannot pass our arguments to a completion function, so each list of kinds gets its own function.
    # shtab expects file names from a function that has "_file" in its name.
    function = f"_orch_{kinds.replace(',', '_')}"
    return {
        "bash": function,
        "zsh": f" _orch_offer {kinds}",
        "fish": f"(_orch_offer {kinds})",
        "preamble": {"bash": f'{function}() {{ _orch_offer {kinds} "$1"; }}'},
    }


def _script(shell: str) -> str:
    root, commands = describe_commands(shortcuts=True)
    for group, command, parser in [("", "", root), *commands]:
        for action in parser._actions:  # noqa: SLF001 - argparse has no public list of arguments
            if kinds := _kinds(group, command, action):
                vars(action)["complete"] = _completer(kinds)
            if shell == "zsh":
                _adapt_to_zsh(action)
    additions = resources.files(__package__).joinpath(f"orch.{shell}").read_text("utf-8")
    if shell != "zsh":
        return f"{shtab.complete(root, shell)}\n\n{additions}"
    # The zsh script ends by running the completion, so our additions must come first, as its preamble. shtab's "(*):"
    # is replaced because it would match only the first of several names.
    return re.sub(r'"\(\*\)::?', '"*:', shtab.complete(root, shell, preamble=additions))


def _adapt_to_zsh(action: argparse.Action) -> None:
    if action.option_strings and isinstance(action.metavar, str):
        # zsh would run the text after an unescaped colon as a command.
        action.metavar = action.metavar.replace(":", r"\:")
    elif not action.option_strings and not action.choices:
        # If a positional argument has no completion action, zsh lists the flags but inserts none.
        vars(action).setdefault("complete", {"zsh": "()"})


def _handler(shell: str, usage: str) -> CommandHandler:
    def configure(parser: argparse.ArgumentParser) -> None:
        parser.epilog = f"The installer sets up completion for all users. Without it, add this line to {usage}"

    def run(_: argparse.Namespace) -> int:
        print(_script(shell))
        return EXIT_OK

    return CommandHandler(configure, run)


BASH: Final = _handler("bash", "~/.bashrc: source <(orch completion bash)")
ZSH: Final = _handler("zsh", "~/.zshrc, after compinit: source <(orch completion zsh)")
FISH: Final = _handler("fish", "~/.config/fish/config.fish: orch completion fish | source")
