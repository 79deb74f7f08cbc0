"""``orch completion bash``, ``zsh`` and ``fish``.

shtab generates the scripts, which list every command and flag and so complete them without starting Python. The files
beside this module add the lookup of names, and the forms of options that shtab does not know.
"""

from __future__ import annotations

import argparse
import re
from importlib import resources
from typing import Any, Final

import shtab

from orch_cli.commands.completion import KINDS
from orch_cli.dispatch import describe_commands
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler

#: Kinds for the arguments whose metavar does not tell, by command and by flag or metavar.
_EXCEPTIONS: Final = {
    ("cluster init", "--default-addr-pool"): "",
    ("image build", "--network"): "",
    ("image build", "PATH"): "directory",
    ("system inspect", "NAME"): "service,task,node,network",
    ("task cp", "SOURCE"): "file",
    ("task cp", "DESTINATION"): "file",
}


def _kinds(group: str, command: str, action: argparse.Action) -> str:
    """Returns what an argument completes to: ``file``, ``directory`` or kinds of objects, separated by commas."""
    metavar = str(action.metavar or action.dest)
    flag = next((name for name in action.option_strings if name.startswith("--")), "")
    exception = _EXCEPTIONS.get((f"{group} {command}", flag or metavar))
    if exception is not None:
        return exception
    if action.nargs == 0 or group == "playground":  # a playground's nodes are not those of the selected cluster
        return ""
    words = [part.partition("=")[0].lower() for part in metavar.split("|")]
    if words[0] == "name" and flag:  # as in --secret-add NAME
        words = [flag.removeprefix("--").removesuffix("-add").removesuffix("-rm")]
    elif words[0] == "name" and command not in ("create", "import"):  # as in secret rm NAME
        words = [group]
    if group != "user" and "user" in words:  # elsewhere, it is a user of a container or a registry
        return ""
    return ",".join(word for word in words if word in (*KINDS, "file", "directory"))


def _completer(kinds: str) -> Any:
    """Returns shtab's description of how each shell completes the kinds."""
    if kinds in ("file", "directory"):
        return shtab.CHOICE_FUNCTIONS[kinds]
    # In bash, shtab passes no arguments of ours, and expects file names from a function with "_file" in its name.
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
    # This script ends by completing, so nothing can follow it. "(*):" would match only the first of several names.
    return re.sub(r'"\(\*\)::?', '"*:', shtab.complete(root, shell, preamble=additions))


def _adapt_to_zsh(action: argparse.Action) -> None:
    if action.option_strings and isinstance(action.metavar, str):
        action.metavar = action.metavar.replace(":", r"\:")  # zsh would run the rest as a command
    elif not action.option_strings and not action.choices:
        vars(action).setdefault("complete", {"zsh": "()"})  # without an action, zsh lists flags but inserts none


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
