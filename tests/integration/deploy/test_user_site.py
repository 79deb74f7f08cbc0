"""After `pip install --user`, every program works, and none imports anything from the current directory."""

import pytest

from support.paths import ROOT
from support.user_installation import UserInstallation

pytestmark = pytest.mark.slow

START_CHILD = """
import os, sys
from orch_kernel.interpreter import python_module
os.execv(sys.executable, python_module(*sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> UserInstallation:
    return UserInstallation(tmp_path_factory.mktemp("installation"))


@pytest.mark.parametrize("command", ["orch --help", "orch version --client", "orchd --help", "orch-runtime --help"])
def test_programs_ignore_the_current_directory(installation: UserInstallation, command: str) -> None:
    """The entry points run the installed code."""
    program, *arguments = command.split()
    assert program in installation.run(installation.base / "bin" / program, *arguments)


@pytest.mark.parametrize("module", ["orch_manager", "orch_gateway"])
def test_child_processes_ignore_the_current_directory(installation: UserInstallation, module: str) -> None:
    """A child process finds orch in the user site."""
    assert "--run-dir" in installation.run(installation.python, "-P", "-c", START_CHILD, module, "--help")


@pytest.mark.parametrize(
    "command",
    [
        "from orch_kernel.interpreter import python_module; command = python_module('site')",
        "from orch_support.interpreter import PYTHON_MODULE; command = [*PYTHON_MODULE, 'site']",
    ],
)
def test_children_do_not_enable_the_user_site(installation: UserInstallation, command: str) -> None:
    """If a program was told to ignore the user site, its children ignore it too."""
    packages = str(next(installation.base.glob("lib/*/site-packages")))
    script = f"import os, site; site.addsitedir({packages!r}); {command}; os.execv(command[0], command)"
    assert "ENABLE_USER_SITE: False" in installation.run(installation.python, "-Ps", "-c", script)


def test_python_is_started_in_known_places() -> None:
    """All children start through `python_module`, except in the packages that may not import it."""
    sources = ROOT.glob("*/orch*/**/*.py")
    found = {str(path.relative_to(ROOT)) for path in sources if "sys.executable" in path.read_text()}
    assert found == {
        "agent/orch_agent/host/accounts.py",  # It only checks that an account may read the interpreter.
        "agent/orch_kernel/interpreter.py",
        "cli/orch_cli/commands/ui.py",
        "cli/orch_cli/hosts/packages.py",  # It runs a script of the checkout.
        "cli/orch_playground/tools.py",
        "common/orch_support/interpreter.py",
        "gateway/orch_gateway/web/stack_files.py",
    }
