"""Users of a playground, each with a context in the playground's folder."""

from __future__ import annotations

from cluster.playground_driver import Playground


def environment(playground: Playground, user: str) -> dict[str, str]:
    """Returns the variables that make `orch` act as a user."""
    return {"XDG_CONFIG_HOME": str(playground.folder), "ORCH_HOST": user}


def add_user(playground: Playground, user: str, *options: str) -> None:
    """Creates a user with the options of `orch cluster user add`, and imports the context."""
    context = playground.orch("cluster", "user", "add", user, *options, "--output", "-").stdout
    playground.orch("context", "import", user, "-", stdin=context, env={"XDG_CONFIG_HOME": str(playground.folder)})
