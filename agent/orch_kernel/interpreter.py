"""The command line that starts one of orch's modules in a new interpreter."""

import sys


def python_module(module: str, *arguments: str) -> list[str]:
    """Returns the command that runs a module of this installation.

    Neither the current directory (-P) nor PYTHONPATH (-E) can change what runs. Isolated mode (-I) would also hide the
    user's site directory, where `pip install --user` puts orch. It is hidden (-s) if this process hides it.
    """
    return [sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m", module, *arguments]
