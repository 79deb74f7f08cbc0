"""Orders the builds of a stack so that each image is built after the images that it is based on.

In this module, a *base* of a build is any image that it uses, whether in ``FROM``, in ``from=`` or as a named context.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from graphlib import CycleError, TopologicalSorter

from orch_model.access.image_scope import tagged_name
from orch_model.builds.dockerfile import mount_specs, stages
from orch_model.builds.dockerfile.parser import Dockerfile, Instruction
from orch_model.builds.errors import DockerfileError
from orch_model.builds.spec import IMAGE, Build
from orch_model.builds.volumes import DeclaredVolumes

#: The architectures for which a Dockerfile is evaluated. A Dockerfile may choose its images by ``TARGETARCH``, and the
#: client does not know which node will build it.
_NODE_ARCHITECTURES = ("amd64", "arm64", "riscv64")


@dataclass(frozen=True)
class OrderedBuild:
    """A build in a stack's build order, with its bases: the images that it uses from the stack's other builds."""

    build: Build
    #: Maps the name of the named context that can replace a base to the `Build.image` of that base.
    bases: Mapping[str, str]
    #: The `tagged_name` of each image that the build uses by its tag, and that none of the stack's builds produces.
    outside_bases: Sequence[str]
    volumes: DeclaredVolumes = field(default_factory=DeclaredVolumes)

    def pinned(self, image_ids: Mapping[str, str]) -> Build:
        """Returns a copy of the build in which each base image is pinned to its ID, so no other image can be used.

        `image_ids` maps image names to IDs.
        """
        pins = {context: IMAGE + image_ids[base] for context, base in self.bases.items()}
        return replace(self.build, named={**self.build.named, **pins})


def base_label(image: str, base: str) -> str:
    """Returns the key of the label in which an image records the ID of one of its base images.

    The key contains the names of both images, because images inherit the labels of their bases.
    """
    return _label_prefix(image) + tagged_name(base)


def recorded_bases(image: str, labels: Collection[str]) -> set[str]:
    """Returns the names of the base images whose IDs are recorded in an image's labels (see `base_label`)."""
    prefix = _label_prefix(image)
    return {label.removeprefix(prefix) for label in labels if label.startswith(prefix)}


def _label_prefix(image: str) -> str:
    return f"orch.base/{tagged_name(image)}/"


def used_images(build: Build, dockerfile: Dockerfile) -> dict[str, str]:
    """Returns the images that a build uses, keyed by the named context that supplies or could replace each.

    An image given as a named context counts even if no Dockerfile line refers to it. That is how a user declares an
    image that only an ``ONBUILD`` trigger reads.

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
                # A named context would also replace a stage of the same name. Adding the tag avoids that, because no
                # stage has a colon in its name.
                images[tagged_name(image) if plan.find(image) else image] = image
    return images


def _images(plan: stages.BuildPlan, build: Build) -> Iterator[str]:
    """Yields the images that ``FROM`` and ``from=`` refer to in the stages that the build's target needs.

    References to other stages and to named contexts are left out.
    """
    environments: dict[int | None, dict[str, str]] = {None: {}}
    for stage in plan.needed(build.target):
        if stage.base_index is None and stage.base not in (stages.SCRATCH, *plan.named):
            yield stage.base
        environment = environments[stage.index] = dict(environments[stage.base_index])
        for name in stages.expanded_words(plan, stage, build.build_args, environment, _origins):
            if name and name.lower() not in plan.named and not plan.earlier(name, stage):
                yield name


def _origins(instruction: Instruction) -> tuple[str, ...]:
    return (instruction.flags.get("from", ""), *mount_specs.origins(instruction))


def order_builds(
    builds: Sequence[Build], uses: Mapping[str, Mapping[str, str]]
) -> tuple[list[OrderedBuild], list[tuple[str, str]]]:
    """Sorts the builds of a stack so that each comes after its base images.

    A build that uses its own image as a base gets the previously built image. A dependency cycle is broken in the same
    way, at one of its builds.

    Args:
        builds: the builds of a stack, each for a different image.
        uses: the `used_images` of each build, by `Build.image`.

    Returns:
        The builds in order, and an (image, base) pair for each dependency that was ignored to break a cycle.
    """
    producers = {tagged_name(tag): build.image for build in builds for tag in build.tags}
    producers |= {tagged_name(build.image): build.image for build in builds}
    bases: dict[str, dict[str, str]] = {build.image: {} for build in builds}
    for image, own_bases in bases.items():
        for context, used in uses.get(image, {}).items():
            producer = producers.get(tagged_name(used), image)
            if producer != image and "@" not in used:  # A digest names a fixed image, whichever image has the tag.
                own_bases[context] = producer
    broken = []
    while True:
        try:
            order = list(TopologicalSorter({image: sorted(bases[image].values()) for image in bases}).static_order())
            break
        except CycleError as error:
            base, image = error.args[1][:2]
            broken.append((image, base))
            bases[image] = {context: other for context, other in bases[image].items() if other != base}
    by_image = {build.image: build for build in builds}
    ordered = []
    for image in order:
        tags = {tagged_name(used) for used in uses.get(image, {}).values() if "sha256:" not in used}
        ordered.append(OrderedBuild(by_image[image], bases[image], sorted(tags - producers.keys())))
    return ordered, broken
