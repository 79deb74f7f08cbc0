"""Builds the command line that runs one of orch's modules in a new Python interpreter."""

import os
import sys

#: The link to the version of orch that a node with orch's package runs.
_CURRENT = "/opt/orch/current"


def python_module(module: str, *arguments: str) -> list[str]:
    """Returns the command line that runs `python -m module` with this interpreter and this installation of orch.

    The flags ensure that neither the current directory (-P) nor PYTHONPATH (-E) can change which code runs. Isolated
    mode (-I) is not used, because it would also hide the user's site directory, where `pip install --user` puts orch.
    That directory is hidden (-s) only if it is hidden from this process too.
    """
    return [sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m", module, *arguments]


def upgradable_python_module(module: str, *arguments: str) -> list[str]:
    """Returns a command line like `python_module`, but one that runs the new version after the node's next upgrade.

    The keeper needs this, because it outlives upgrades and restarts its processes with their original command lines.
    """
    interpreter, *rest = python_module(module, *arguments)
    if os.path.realpath(_CURRENT) == os.path.realpath(sys.prefix):
        interpreter = f"{_CURRENT}/bin/python"
    return [interpreter, *rest]
