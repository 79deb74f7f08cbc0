"""Hostile Dockerfiles and patterns: refused with a reason or read, in time and memory that grow with their length."""

from collections.abc import Callable

import pytest

from orch_images.build_errors import DockerfileError
from orch_images.dockerfile import metadata, stages
from orch_images.dockerfile.expand import ExpansionError, expand
from orch_images.dockerfile.parser import parse
from orch_images.model import ImageConfig
from orch_model.build.file_patterns import IgnoreRules, PatternError

pytestmark = pytest.mark.timeout(60)
LONG = "x" * 4096


@pytest.mark.parametrize(
    "word",
    [
        "${a}" * 100_000,
        "${a//?/" + "$a" * 60 + "}",
        "${a//x/${a//x/${a//x/$a}}}",
        "${b:-" + "$a" * 100 + "}",
        "${a:+" * 21 + "x" + "}" * 21,
    ],
)
def test_no_variable_grows_without_bound(word: str) -> None:
    """A replacement that would need gigabytes is refused before they are taken."""
    with pytest.raises(ExpansionError, match=r"longer than|nested deeper"):
        expand(word, {"a": LONG})


def _applied(text: str) -> None:
    """Takes over the settings of all instructions, as a build does."""
    plan = stages.plan(parse(text), {})
    config = ImageConfig()
    for item in plan.stages[0].instructions:
        variables = dict(entry.partition("=")[::2] for entry in config.env)
        config = metadata.apply(
            config, item, variables, escape="\\", fail=lambda message: DockerfileError(message, file="Dockerfile")
        )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("FROM a\n" + "USER b\n" * 10_001, "more than 10000 instructions"),
        ("FROM a\nRUN " + "--mount=type=tmpfs,target=/a " * 10_000 + "b", "more than 200 options"),
        ("\n".join(f"FROM s{number} AS s{number + 1}" for number in range(2000)), "more than 500 stages"),
        ("".join(f"ARG a{number}=b\n" for number in range(2000)) + "FROM a", "more than 1000 arguments"),
        (f"FROM a\nENV a={LONG}\nENV " + " ".join(f"b{number}=$a" for number in range(1000)), "more than 1048576"),
        (f"FROM a\nENV a={LONG}\n" + "".join(f"LABEL b{number}=$a\n" for number in range(1000)), "more than 1048576"),
        ("FROM a\n" + "ENV a=x$a$a\n" * 30, "longer than"),
    ],
)
def test_no_dockerfile_asks_for_more_than_there_is(text: str, message: str) -> None:
    """Of instructions, options, stages and settings there are no more than anybody writes, and the error has a line."""
    with pytest.raises(DockerfileError, match=message):
        _applied(text)


@pytest.mark.parametrize(
    "text",
    [
        "FROM a\nRUN x \\\n" + "y \\\n" * 200_000 + "z",
        "FROM a\nRUN " + "<<A " * 20_000 + "\n" + "A\n" * 20_000,
        "FROM a\nRUN \\" + " " * 1_000_000 + "x",
        "FROM a\nCMD " + "[" * 500_000,
    ],
)
def test_long_files_are_read_in_one_go(text: str) -> None:
    """The time to read a file grows with its length, not with its square."""
    assert len(parse(text).instructions) == 2


@pytest.mark.parametrize(
    "make",
    [
        lambda: IgnoreRules(f"*{number}" for number in range(2000)),
        lambda: IgnoreRules(f"name{number}" for number in range(200_000)),
    ],
)
def test_no_ignore_file_makes_every_file_cost_a_second(make: Callable[[], IgnoreRules]) -> None:
    """Lines that are tried for each file are few; names, which are looked up, may be many."""
    with pytest.raises(PatternError, match="more than"):
        make()


def test_names_and_patterns_of_an_ignore_file_decide_in_their_order() -> None:
    """The last line that matches wins, whether it is a name or a pattern, for a path or a folder above it."""
    rules = IgnoreRules(["a", "!a/*.md", "a/b.md", "!a/c", "**/d"])
    kept = [path for path in ("a", "a/x", "a/x.md", "a/b.md", "a/c", "a/c/e", "a/c/d", "b") if not rules.ignores(path)]
    assert kept == ["a/x.md", "a/c", "a/c/e", "b"]
