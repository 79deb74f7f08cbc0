"""Finds the volumes that a build's image will declare, so that a plan can name them before the image exists."""

import re
from dataclasses import dataclass

from orch_model.builds.dockerfile import stages
from orch_model.builds.dockerfile.parser import Dockerfile, Instruction
from orch_model.builds.spec import IMAGE, Build

_VARIABLE = re.compile(r"\$\{?(\w+)")
#: The value of a variable that the base image may set. No path can contain it.
_UNKNOWN = "\0"


@dataclass(frozen=True)
class DeclaredVolumes:
    """What a Dockerfile says about the volumes of its image."""

    #: The paths in the ``VOLUME`` instructions of the target stage, and of the stages that it is ``FROM``.
    paths: tuple[str, ...] = ()
    #: The image whose volumes are inherited too, or "" if there is none.
    base: str = ""


def declared_volumes(build: Build, dockerfile: Dockerfile) -> DeclaredVolumes:
    """Returns the volumes that a build declares, except those whose path depends on a variable of the base image.

    Raises:
        DockerfileError: a stage or the target is invalid.
    """
    named = {name.lower(): value for name, value in build.named.items()}
    # The client does not know which node will build the image, but volumes rarely depend on the architecture.
    platform = next(iter(build.platforms), "")
    plan = stages.plan(dockerfile, build.build_args, named, platform, node_architecture="amd64")
    lineage = [plan.needed(build.target)[-1]]
    while lineage[0].base_index is not None:
        lineage.insert(0, plan.stages[lineage[0].base_index])

    words = (word for item in dockerfile.instructions for word in item.args)
    environment = {name: _UNKNOWN for word in words for name in _VARIABLE.findall(word)}
    paths: set[str] = set()
    for stage in lineage:
        paths.update(stages.expanded_words(plan, stage, build.build_args, environment, _volume_words))
    known = sorted(path for path in paths if path and _UNKNOWN not in path)

    base = lineage[0].base
    if base in named:
        base = named[base].removeprefix(IMAGE) if named[base].startswith(IMAGE) else ""
    return DeclaredVolumes(tuple(known), "" if base == stages.SCRATCH else base)


def _volume_words(instruction: Instruction) -> tuple[str, ...]:
    return tuple(instruction.args) if instruction.keyword == "VOLUME" else ()
