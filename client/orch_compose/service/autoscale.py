"""Parses ``x-orch.autoscale``."""

from __future__ import annotations

from orch_compose.syntax.view import MappingView
from orch_model.services.autoscale import KEYS, parse_autoscale
from orch_proto.specs_pb2 import AutoscaleConfig


def read_autoscale(extension: MappingView) -> AutoscaleConfig | None:
    """Returns the settings, without those that it reports as not valid."""
    if not extension.has("autoscale"):
        return None
    view = extension.view("autoscale")
    valid = [key for key, (_, parse) in KEYS.items() if view.parsed(key, parse) is not None]
    return parse_autoscale({key: view.text(key) or "" for key in valid})
