"""Output is in the user's words: keys of the stack file, names, and the commands as they were typed."""

import re

import pytest

from support.cluster.playground_driver import Playground

STACK = """
services:
  web: {image: "test:1", init: true, configs: [page], networks: [%s], stop_grace_period: %s}
configs:
  page: {content: %s}
networks: {front: {}, back: {}}
"""
#: Object IDs and the names of enum values.
INTERNALS = re.compile(r"\b[0-9a-z]{25}\b|\b[A-Z]+(_[A-Z]+){2,}\b")


@pytest.mark.long
def test_a_release_is_described_without_internals(clean: Playground) -> None:
    """The plan, the lists and `inspect --pretty` show no IDs, enum values or objects that the user did not create."""
    clean.deploy("words", STACK % ("front", "1s", "one"))
    text = STACK % ("back", "90s", "two")
    plan = clean.orch("plan", "--stack", "words", "-c", "-", stdin=text, ok=False).stdout
    for line in ("config words_page: new content", "stop_grace_period: 1s -> 1m30s", "networks.words_back: (none) ->"):
        assert line in plan
    assert not INTERNALS.search(plan)
    clean.deploy("words", text)
    assert clean.orch("config", "ls", "--format", "{{.Name}}").stdout.split() == ["words_page"]
    assert clean.orch("ps", "words_web", "--format", "{{.Name}}").stdout.split() == ["words_web.1"]
    assert "no_such" in clean.orch("ps", "no_such", ok=False).stderr
    assert re.search(r"stop grace: +1m30s", clean.orch("service", "inspect", "--pretty", "words_web").stdout)
    assert re.search(r"state: +ready", clean.orch("node", "inspect", "--pretty", "node-1").stdout)
    clean.orch("stack", "rm", "words")
