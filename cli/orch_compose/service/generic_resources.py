"""Reads ``deploy.resources.reservations.generic_resources``."""

from __future__ import annotations

from orch_compose.syntax.view import MappingView
from orch_model.generic_resources import reservation_problems
from orch_proto.types_pb2 import GenericResource


def read_generic_resources(reservations: MappingView) -> list[GenericResource]:
    """Returns the generic resources that each task reserves; problems go to the view's report."""
    result = []
    for node, path in reservations.items("generic_resources"):
        spec = MappingView(node, path, reservations.report).view("discrete_resource_spec")
        result.append(GenericResource(kind=spec.text("kind") or "", discrete=spec.integer("value") or 0))
    for problem in reservation_problems(result):
        reservations.error("generic_resources", problem)
    return result
