"""How orch starts another Python process."""

import sys
from typing import Final

#: Runs a module without importing from the current directory or PYTHONPATH.
PYTHON_MODULE: Final = (sys.executable, "-EPs" if sys.flags.no_user_site else "-EP", "-m")
