"""Docker's filters on the lists and prunes of a real node."""

import pytest

from support.cluster.playground_driver import Playground


@pytest.mark.slow
def test_filters_select_what_is_listed_and_pruned(trio: Playground) -> None:
    """Volumes, images, containers and events are selected by their labels and names."""
    trio.orch("volume", "create", "--label", "filtered=drop", "filtered_drop")
    trio.orch("volume", "create", "--label", "filtered=keep", "filtered_keep")
    trio.orch("run", "--name", "filtered", "--label", "filtered=1", "test:1", "sh", "-c", "exit 3", ok=False)
    try:
        names = ("--format", "{{.Name}}", "-f", "label=filtered")
        assert trio.orch("ps", *names, "-f", "status=exited", "-f", "exited=3").stdout == "filtered\n"
        assert trio.orch("volume", "ls", *names).stdout.split() == ["filtered_drop", "filtered_keep"]
        trio.orch("volume", "prune", "--all", "--yes", "--filter", "label=filtered=drop")
        assert trio.orch("volume", "ls", *names).stdout == "filtered_keep\n"
        assert "Deleted" not in trio.orch("image", "prune", "--all", "--filter", "label=filtered").stdout
        assert set(trio.orch("images", "--format", "{{.Repository}}", "-f", "reference=te*t").stdout.split()) == {
            "test"
        }
        events = trio.orch("events", "--no-follow", "--all", "--format", "{{.Type}}", "-f", "container=filtered")
        assert set(events.stdout.split()) == {"task"}
    finally:
        trio.orch("rm", "filtered")
        trio.orch("volume", "rm", "--force", "filtered_drop", "filtered_keep")
