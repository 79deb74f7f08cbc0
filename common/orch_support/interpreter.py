"""The command line with which orch starts one of its modules in another Python process."""

import sys
from typing import Final

#: The start of a command line that runs a module, without importing from the current directory or PYTHONPATH.
PYTHON_MODULE: Final = (sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m")
