"""Parses ``healthcheck``."""

from __future__ import annotations

from orch_compose.syntax.nodes import ListNode, ScalarNode
from orch_compose.syntax.view import MappingView
from orch_proto.types_pb2 import HealthConfig


def read_healthcheck(view: MappingView) -> HealthConfig | None:
    """Returns the health check, or None to inherit the image's."""
    if not view:
        return None
    disabled = view.boolean("disable")
    test = _health_test(view)
    if disabled and test not in ([], ["NONE"]):
        view.warn("disable", "the test is ignored", "disable switches the check off", "remove test, or disable")
    config = HealthConfig(test=["NONE"] if disabled else test)
    for key in ("interval", "timeout", "start_period", "start_interval"):
        # Zero means "inherit from the image", as in Docker.
        if value := view.duration_ms(key):
            setattr(config, f"{key}_ms", value)
    if retries := view.integer("retries", 0, 2**31 - 1):
        config.retries = retries
    return config


def _health_test(view: MappingView) -> list[str]:
    node = view.get("test")
    if isinstance(node, ScalarNode):
        text = view.text("test")
        return [] if text is None else ["NONE"] if text == "NONE" else ["CMD-SHELL", text]
    words = view.strings("test")
    if isinstance(node, ListNode) and words:
        if words[0] not in ("CMD", "CMD-SHELL", "NONE"):
            why = f"the list must start with CMD, CMD-SHELL or NONE, not {words[0]!r}"
            view.warn("test", "no health check runs, as in Swarm", why, "put CMD before it")
            return ["NONE"]
        if words[0] == "CMD-SHELL" and len(words) > 2:
            why = "the other words become the shell's $0, $1 and so on, as in Docker"
            view.warn("test", f"the shell runs only {words[1]!r}", why, "use CMD for a list of words")
        elif words[0] != "NONE" and len(words) < 2:
            view.error("test", f"{words[0]} needs a command", "the list has no other items")
    return words
