"""Builds follow those whose images they use."""

from typing import Any

import pytest

from orch_model.access.image_scope import tagged_name
from orch_model.builds.dockerfile.parser import parse
from orch_model.builds.order import OrderedBuild, order_builds, used_images
from orch_model.builds.spec import Build

BASE = Build("", image="base", tags=["extra:1"], inline="FROM scratch")


def ordered(*builds: Build) -> tuple[list[OrderedBuild], list[tuple[str, str]]]:
    uses = {build.image: used_images(build, parse(build.inline)) for build in builds}
    return order_builds(builds, uses)


def names(*builds: Build) -> list[str]:
    return [each.build.image for each in ordered(*builds)[0]]


def chain(*pairs: str) -> list[Build]:
    """Returns a build for each pair of letters: an image and its base."""
    return [Build("", image=image, inline=f"FROM {base}") for image, base in pairs]


@pytest.mark.parametrize(
    ("dockerfile", "options", "context"),
    [
        ("FROM base", {}, "base"),
        ("FROM base:latest", {}, "base:latest"),
        ("FROM docker.io/library/base", {}, "docker.io/library/base"),
        ("FROM extra:1", {}, "extra:1"),
        ("ARG A=base\nFROM $A", {}, "base"),
        ("ARG A=other\nFROM ${A}", {"build_args": {"A": "base"}}, "base"),
        ("# escape=`\nFROM --platform=$BUILDPLATFORM `\n base", {}, "base"),
        ("FROM x\nCOPY --from=base a b", {}, "base"),
        ("FROM x\nRUN --mount=target=/a,from=base true", {}, "base"),
        ("ARG A=base\nFROM x\nARG A\nCOPY --from=$A a b", {}, "base"),
        ("FROM x AS one\nENV A=base\nFROM one\nCOPY --from=${B:?} a b\nCOPY --from=$A a b", {}, "base"),
        ("FROM base AS on-arm64\nFROM x AS on-amd64\nFROM on-$TARGETARCH", {}, "base"),
        ("FROM base AS one\nFROM x", {"target": "one"}, "base"),
        ("FROM base AS base\nFROM base", {}, "base:latest"),
        ("FROM lib", {"named": {"lib": "docker-image://base:latest"}}, "lib"),
        ("FROM x", {"named": {"lib": "docker-image://base"}}, "lib"),
    ],
)
def test_every_use_of_an_image_orders_and_pins_it(dockerfile: str, options: dict[str, Any], context: str) -> None:
    """The base comes first, and the other build gets its ID."""
    (first, second), broken = ordered(Build("", image="app", inline=dockerfile, **options), BASE)
    assert (first.build, broken) == (BASE, [])
    assert second.pinned({"base": "sha256:1"}).named == {context: "docker-image://sha256:1"}


@pytest.mark.parametrize(
    ("dockerfile", "options"),
    [
        ("FROM base:2", {}),
        ("FROM registry.test/base", {}),
        (f"FROM base@sha256:{'0' * 64}", {}),
        ("FROM x AS base\nFROM base\nCOPY --from=BASE a b\nCOPY --from=0 a b", {}),
        ("FROM base AS unused\nFROM x", {}),
        ("FROM x\nRUN <<END\nFROM base\nEND", {}),
        ("FROM base\nCOPY --from=base a b", {"named": {"base": "/directory"}}),
        ("FROM base", {"named": {"base": "docker-image://x"}}),
        ("FROM base AS on-arm64\nFROM x AS on-amd64\nFROM on-$TARGETARCH", {"platforms": ["linux/amd64"]}),
        ("FROM x", {"cache_from": ["base"]}),
    ],
)
def test_what_only_looks_like_the_image_does_not_count(dockerfile: str, options: dict[str, Any]) -> None:
    """Such a build neither waits for the base nor is pinned to it."""
    assert not any(each.bases for each in ordered(Build("", image="app", inline=dockerfile, **options), BASE)[0])


def test_indirect_bases_come_first() -> None:
    """Only the first build of a chain uses an image from outside the stack."""
    builds, _ = ordered(*chain("ab", "bc", "cx"))
    assert [(each.build.image, each.outside_bases) for each in builds] == [
        ("c", [tagged_name("x")]),
        ("b", []),
        ("a", []),
    ]


def test_a_build_may_use_its_previous_image() -> None:
    """That is not a cycle, and nothing is pinned."""
    (build,) = chain("aa")
    assert ordered(build) == ([OrderedBuild(build, {}, [])], [])


def test_a_cycle_starts_from_a_previous_image() -> None:
    """One build of the cycle gets a previous image. A build outside it still comes after its base."""
    builds = chain("ab", "bc", "cb")
    assert names(*builds) == ["c", "b", "a"]
    assert ordered(*builds)[1] == [("c", "b")]
