"""Users of a playground, each with a context in the playground's folder, and their pages."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from support.cluster.playground_driver import ORCH, Playground


def environment(playground: Playground, user: str) -> dict[str, str]:
    """Returns the variables that make `orch` act as a user."""
    return {"XDG_CONFIG_HOME": str(playground.folder), "ORCH_HOST": user}


def add_user(playground: Playground, user: str, *options: str) -> None:
    """Creates a user with the options of `orch user create`, and imports the context."""
    context = playground.user_context(user, *options)
    playground.orch("context", "import", user, "-", stdin=context, env={"XDG_CONFIG_HOME": str(playground.folder)})


@dataclass(frozen=True)
class LocalWebUi:
    """A running `orch ui --local`."""

    process: subprocess.Popen[str]
    #: Signs the user in, once.
    address: str


@contextmanager
def local_web_ui(playground: Playground, user: str) -> Iterator[LocalWebUi]:
    """Serves the web UI with a user's context."""
    command = [ORCH, "ui", "--local", "--no-browser"]
    env = os.environ | environment(playground, user)
    with (
        (playground.folder / f"{user}.log").open("w+") as log,
        subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            assert process.stdout is not None
            yield LocalWebUi(process, process.stdout.readline().strip())
        finally:
            process.kill()
            log.seek(0)
            print(*(line for line in log if not line.startswith(("This ", "To ", "If ", "  ssh"))), sep="", end="")
