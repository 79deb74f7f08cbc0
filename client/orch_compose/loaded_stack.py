"""Defines `LoadedStack`, the result of loading a stack's files.

The class has its own module so that code which only passes it around need not import the YAML parser.
"""

from collections.abc import Mapping
from typing import NamedTuple

from orch_compose.stack_name import NameSource
from orch_compose.syntax.nodes import Mark
from orch_compose.syntax.report import Problem
from orch_model.builds.spec import Build
from orch_model.labels import NAMESPACE_LABEL
from orch_model.volumes.drivers import LOCAL
from orch_proto.control_pb2 import StackEdit
from orch_proto.specs_pb2 import StackSource, StackSpec, VolumeSpec
from orch_proto.types_pb2 import Annotations


class RelativeMount(NamedTuple):
    """A mount whose source is written relative to the stack file, such as ``./nginx.conf``. See decision 124.

    The loader reads no such source, so the service's spec has a bind mount of `path`. A deploy replaces that mount.
    """

    #: The service's full name, such as ``shop_web``.
    service: str
    #: The path in the container.
    target: str
    #: The absolute path of the source on the client.
    path: str
    read_only: bool
    #: The file and line of the mount.
    mark: Mark


class StackName(NamedTuple):
    """The name of the stack that some files define."""

    name: str
    #: Where the name comes from, such as the command line or the directory name.
    source: NameSource
    #: The reasons to doubt the name, such as an unset variable in it.
    warnings: tuple[Problem, ...]


class ContentOrigin(NamedTuple):
    """Where a secret or config gets its content from, unless the stack file has that content."""

    #: The path of a file, or the name of a variable after a ``$``.
    location: str
    #: The file and line, and the attribute path, of the key that says so.
    mark: Mark
    path: str


class LoadedStack(NamedTuple):
    """The result of loading a stack's files: the specs to deploy, the images to build first, and any warnings."""

    #: The stack's specs, which the cluster stores and runs.
    spec: StackSpec
    #: The image builds for the services that have a ``build`` key.
    builds: tuple[Build, ...]
    #: The problems that do not prevent a deploy.
    warnings: tuple[Problem, ...]
    #: The files as they were written and the variables that they used, which the release stores.
    source: StackSource
    #: Where the stack's name came from, such as the command line or the directory name.
    name_source: NameSource
    #: The full names of the services whose profiles are not active. A deploy neither changes nor prunes them.
    inactive_services: tuple[str, ...] = ()
    #: The file and line where each route is defined, by route name such as ``shop.example.com/api``. The client uses
    #: them to locate the managers' errors about a route.
    route_marks: Mapping[str, Mark] = frozendict()
    #: The full names of the services that have no ``restart``, ``deploy``, route or published port. A deploy lets them
    #: finish when they exit with code 0.
    may_finish: tuple[str, ...] = ()
    #: Set if the stack was loaded from the source that its release has stored, by `orch.edit_stack`.
    edit: StackEdit | None = None
    #: The origins of the secrets and configs, by their names.
    content_origins: Mapping[str, ContentOrigin] = frozendict()
    #: The project directory, against which relative paths were resolved.
    directory: str = ""
    #: The mounts of files and directories on the client, which the nodes may not be able to see.
    relative_mounts: tuple[RelativeMount, ...] = ()
    #: The top-level volumes whose keys start with `DIRECTORY_VOLUME_PREFIX`, by key, even if no service names them.
    directory_volumes: Mapping[str, VolumeSpec] = frozendict()
    #: The directory that ``~`` stands for.
    home: str = ""

    def directory_volume(self, key: str) -> VolumeSpec:
        """Returns the spec of a directory's volume, with the settings that the stack file declares for it, if any."""
        annotations = Annotations(name=f"{self.spec.name}_{key}", labels={NAMESPACE_LABEL: self.spec.name})
        return self.directory_volumes.get(key, VolumeSpec(annotations=annotations, driver=LOCAL))
