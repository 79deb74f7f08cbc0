"""The result of loading. It has its own module, so that code that only passes it on does not import YAML."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from orch_compose.stack_name import NameSource
from orch_compose.syntax.nodes import Mark
from orch_compose.syntax.report import Problem
from orch_model.builds.spec import Build
from orch_proto.specs_pb2 import StackSpec


class LoadedStack(NamedTuple):
    """A stack that is ready to deploy, with the images to build first."""

    #: What the cluster stores and runs.
    spec: StackSpec
    #: The images of the services that have a ``build`` key.
    builds: tuple[Build, ...]
    #: The problems that do not prevent a deploy.
    warnings: tuple[Problem, ...]
    #: The text that the stack's history keeps.
    source: str
    #: Where the name in `spec` comes from.
    name_source: NameSource
    #: The full names of the services whose profiles are not active. A deploy neither changes nor prunes them.
    inactive_services: tuple[str, ...] = ()
    #: The file and line of each route, by host and path.
    route_marks: Mapping[str, Mark] = {}
