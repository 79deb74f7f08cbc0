"""Finds the images that a build uses, and orders builds so that each follows those of its images."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from orch_model.access.image_scope import tagged_name
from orch_model.builds.dockerfile import mount_specs, stages
from orch_model.builds.dockerfile.parser import Dockerfile
from orch_model.builds.errors import DockerfileError
from orch_model.builds.expand import ExpansionError, expand
from orch_model.builds.spec import IMAGE, Build

#: A Dockerfile may choose its images by ``TARGETARCH``, and a client does not know which node will build it.
_NODE_ARCHITECTURES = ("amd64", "arm64", "riscv64")


@dataclass(frozen=True)
class OrderedBuild:
    """One of several builds, and the images of the others that it uses."""

    build: Build
    #: The `Build.image` of each such build, by the named context that can stand for it.
    bases: Mapping[str, str]
    #: The `tagged_name` of every image that one of the builds produces.
    stack_images: frozenset[str]

    def pinned(self, image_ids: Mapping[str, str]) -> Build:
        """Returns the build with an ID in place of each base that has one, so that no other image can serve."""
        pins = {context: IMAGE + image_ids[base] for context, base in self.bases.items() if base in image_ids}
        return replace(self.build, named={**self.build.named, **pins})


def base_label(image: str, base: str) -> str:
    """Returns the label in which an image records the ID of a base. It names both, because images inherit labels."""
    return _label_prefix(image) + tagged_name(base)


def recorded_bases(image: str, labels: Collection[str]) -> set[str]:
    """Returns the names of the bases for which an image has a `base_label`."""
    prefix = _label_prefix(image)
    return {label.removeprefix(prefix) for label in labels if label.startswith(prefix)}


def _label_prefix(image: str) -> str:
    return f"orch.base/{tagged_name(image)}/"


def used_images(build: Build, dockerfile: Dockerfile) -> dict[str, str]:
    """Returns the images that a build uses, each by the named context that stands for it, or could do so.

    A named context counts even if no line names it. That is how a user declares what only ``ONBUILD`` reads.

    Raises:
        DockerfileError: a stage or the target is invalid.
    """
    images = {name: value.removeprefix(IMAGE) for name, value in build.named.items() if value.startswith(IMAGE)}
    named = [name.lower() for name in build.named]
    for platform in build.platforms or ("",):
        if problem := stages.platform_problem(platform):
            raise DockerfileError(problem, file=dockerfile.file)
        for architecture in _NODE_ARCHITECTURES:
            plan = stages.plan(dockerfile, build.build_args, named, platform, node_architecture=architecture)
            for image in _images(plan, build):
                # A context would also replace a stage of the same name, but no stage has a colon in its name.
                images[tagged_name(image) if plan.find(image) else image] = image
    return images


def _images(plan: stages.BuildPlan, build: Build) -> Iterator[str]:
    """Yields what ``FROM`` and ``from=`` name in the stages of the target, except stages and named contexts."""
    environments: dict[int | None, dict[str, str]] = {None: {}}
    for stage in plan.needed(build.target):
        if stage.base_index is None and stage.base not in (stages.SCRATCH, *plan.named):
            yield stage.base
        environment = environments[stage.index] = dict(environments[stage.base_index])
        for name in _origins(plan, stage, build.build_args, environment):
            if name and name.lower() not in plan.named and not plan.earlier(name, stage):
                yield name


def _origins(
    plan: stages.BuildPlan, stage: stages.Stage, build_args: Mapping[str, str], environment: dict[str, str]
) -> Iterator[str]:
    """Yields the expanded values of a stage's ``from=``, and adds its ``ENV`` to `environment`."""
    escape = plan.dockerfile.escape
    args: dict[str, str] = {}
    for item in stage.instructions:
        variables = {**environment, **args}
        # A line may need a variable from the base image, which only the node knows.
        with suppress(ExpansionError, DockerfileError):
            if item.keyword == "ARG":
                stages.declare_args(item, args, build_args, plan.global_args, plan.dockerfile, environment=environment)
            elif item.keyword == "ENV":
                for name, value in zip(item.args[::2], item.args[1::2], strict=True):
                    environment[name] = expand(value, variables, escape=escape)
                    args.pop(name, None)
            for word in (item.flags.get("from", ""), *mount_specs.origins(item)):
                yield expand(word, variables, escape=escape)


def order_builds(
    builds: Sequence[Build], uses: Mapping[str, Mapping[str, str]], wanted: Collection[str]
) -> tuple[list[OrderedBuild], list[tuple[str, str]]]:
    """Selects the wanted builds and all that build on them, and puts each after its bases.

    A build that uses its own image gets the previous one. So does one build of each cycle.

    Args:
        builds: builds of different images.
        uses: the `used_images` of each build, by `Build.image`.
        wanted: the images that must be built.

    Returns:
        The builds, and pairs of an image and a base that it precedes because of a cycle.
    """
    producers = {tagged_name(tag): build.image for build in builds for tag in build.tags}
    producers |= {tagged_name(build.image): build.image for build in builds}
    bases: dict[str, dict[str, str]] = {build.image: {} for build in builds}
    for image, own_bases in bases.items():
        for context, used in uses.get(image, {}).items():
            producer = producers.get(tagged_name(used), image)
            if producer != image and "@" not in used:  # A digest means one image, whatever has the tag.
                own_bases[context] = producer
    selected = set(wanted)
    while dependants := {image for image in bases.keys() - selected if selected.intersection(bases[image].values())}:
        selected |= dependants
    by_image = {build.image: build for build in builds if build.image in selected}
    broken = []
    while True:
        graph = {image: sorted(selected.intersection(bases[image].values())) for image in by_image}
        try:
            order = list(TopologicalSorter(graph).static_order())
        except CycleError as error:
            # A base that is not wanted for its own sake has a previous image.
            base, image = min(pairwise(error.args[1]), key=lambda pair: pair[0] in wanted)
            broken.append((image, base))
            bases[image] = {context: other for context, other in bases[image].items() if other != base}
        else:
            return [OrderedBuild(by_image[image], bases[image], frozenset(producers)) for image in order], broken
