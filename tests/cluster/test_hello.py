"""The hello example, deployed as the README says."""

from pathlib import Path

from cluster.playground_driver import Playground, wait_for

STACK = Path(__file__).resolve().parents[2] / "compose-examples" / "hello" / "stack.yml"


def test_hello_deploys_without_preparation(clean: Playground) -> None:
    """One command builds and starts the example, with no script first and no registry."""
    clean.orch("deploy", str(STACK))
    clean.wait_running("hello_web", 3)
    wait_for(lambda: clean.get(8080).startswith("Hello from "), "the page")
