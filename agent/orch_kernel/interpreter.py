"""Builds the command line that runs one of orch's modules in a new Python interpreter."""

import sys


def python_module(module: str, *arguments: str) -> list[str]:
    """Returns the command line that runs `python -m module` with this interpreter and this installation of orch.

    The flags ensure that neither the current directory (-P) nor PYTHONPATH (-E) can change which code runs. Isolated
    mode (-I) is not used, because it would also hide the user's site directory, where `pip install --user` puts orch.
    That directory is hidden (-s) only if it is hidden from this process too.
    """
    return [sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m", module, *arguments]
