"""Splits a Dockerfile into stages and resolves their bases, dependencies and build arguments."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from orch_model.builds.dockerfile import mount_specs
from orch_model.builds.dockerfile.parser import Dockerfile, Instruction
from orch_model.builds.errors import DockerfileError
from orch_model.builds.expand import ExpansionError, expand
from orch_model.images.platforms import requested_platform
from orch_support.text import is_decimal

SCRATCH = "scratch"
STAGES_MAX = 500
#: The maximum number of build arguments per stage.
ARGS_MAX = 1000
_PROXY_ARGS = ("HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "NO_PROXY", "ALL_PROXY")
#: Build arguments that need no ARG (Docker's reference, Predefined ARGs).
PREDEFINED_ARGS = frozenset({*_PROXY_ARGS, *(name.lower() for name in _PROXY_ARGS)})


@dataclass(frozen=True, slots=True)
class Stage:
    """A FROM instruction and the instructions that follow it."""

    index: int
    #: The lower-case name after AS, or empty.
    name: str
    #: What the stage starts from: an earlier stage, a named context, an image name or `scratch`.
    base: str
    line: int
    text: str
    instructions: tuple[Instruction, ...]
    #: From `FROM --platform`; empty for the platform of the build.
    platform: str = ""
    #: The index of the earlier stage that `base` refers to, if any.
    base_index: int | None = None

    @property
    def label(self) -> str:
        """The stage's name in progress output."""
        return self.name or f"stage-{self.index}"


@dataclass(frozen=True, slots=True)
class BuildPlan:
    """All stages of a Dockerfile, and the global arguments that they can import with ARG."""

    dockerfile: Dockerfile
    stages: tuple[Stage, ...]
    global_args: Mapping[str, str]
    #: The names declared by any ARG.
    consumed_args: frozenset[str]
    #: The names of the additional build contexts. They take precedence over stages and images with the same name.
    named: frozenset[str] = frozenset()

    def find(self, name: str) -> Stage | None:
        """Returns a stage by its name or number; a later stage of the same name wins."""
        return self._find(name, self.stages)

    @staticmethod
    def _find(name: str, stages: Sequence[Stage]) -> Stage | None:
        for stage in reversed(stages):
            if stage.name and stage.name == name.lower():
                return stage
            if is_decimal(name) and int(name) == stage.index:
                return stage
        return None

    def needed(self, target: str | None) -> tuple[Stage, ...]:
        """Returns `target` (by default the last stage) preceded by its dependencies, in build order.

        Raises:
            DockerfileError: there is no such stage.
        """
        last = self.find(target) if target else self.stages[-1]
        if last is None:
            known = ", ".join(stage.label for stage in self.stages)
            raise DockerfileError(f"there is no stage {target!r}; choose one of {known}", file=self.dockerfile.file)
        required = {last.index}
        for stage in reversed(self.stages[: last.index + 1]):
            if stage.index in required:
                required |= self.sources(stage)
        return tuple(stage for stage in self.stages if stage.index in required)

    def sources(self, stage: Stage) -> set[int]:
        """Returns the indexes of the stages that `stage` directly depends on."""
        found = set() if stage.base_index is None else {stage.base_index}
        for instruction in stage.instructions:
            found |= self.sources_of(instruction, stage)
        return found

    def sources_of(self, instruction: Instruction, stage: Stage) -> set[int]:
        """Returns the indexes of the stages that an instruction of `stage` copies from or mounts."""
        names = (instruction.flags.get("from", ""), *mount_specs.origins(instruction))
        return {source.index for name in names if (source := self.earlier(name, stage))}

    def earlier(self, name: str, stage: Stage) -> Stage | None:
        """Returns the earlier stage that `from=name` refers to, or None if it refers to an image or context."""
        if not name or name.lower() in self.named:
            return None
        return self._find(name, self.stages[: stage.index])


def platform_args(target: str, node_architecture: str) -> dict[str, str]:
    """Returns the predefined build arguments such as TARGETARCH and BUILDPLATFORM, by name.

    They describe the target platform and the node that builds (Docker's reference, Automatic platform ARGs).
    """
    values: dict[str, str] = {}
    for prefix, text in (("TARGET", target), ("BUILD", "")):
        platform = requested_platform(text, node_architecture)
        values |= {
            f"{prefix}PLATFORM": str(platform),
            f"{prefix}OS": platform.os,
            f"{prefix}ARCH": platform.architecture,
            f"{prefix}VARIANT": platform.variant,
        }
    return values


def platform_problem(platform: str) -> str:
    """Returns why a `--platform` value is invalid, or "" if it is valid."""
    try:
        requested_platform(platform, "")
    except ValueError as error:
        return str(error)
    return ""


def plan(
    dockerfile: Dockerfile,
    build_args: Mapping[str, str],
    named: Collection[str] = (),
    platform: str = "",
    *,
    node_architecture: str,
) -> BuildPlan:
    """Splits a Dockerfile into stages and expands the variables in each FROM. `named` lists the named contexts.

    Raises:
        DockerfileError: a FROM instruction is invalid.
    """
    global_args: dict[str, str] = platform_args(platform, node_architecture)
    stages: list[Stage] = []
    position = 0
    items = dockerfile.instructions
    while items[position].keyword == "ARG":
        declare_args(items[position], global_args, build_args, {}, dockerfile)
        position += 1
    while position < len(items):
        if len(stages) == STAGES_MAX:
            raise dockerfile.error(items[position].line, f"there are more than {STAGES_MAX} stages; split the file")
        end = position + 1
        while end < len(items) and items[end].keyword != "FROM":
            end += 1
        rest = items[position + 1 : end]
        stages.append(_stage(dockerfile, items[position], rest, tuple(stages), global_args, named=named))
        position = end
    consumed = {name.partition("=")[0] for item in items if item.keyword == "ARG" for name in item.args}
    return BuildPlan(dockerfile, tuple(stages), global_args, frozenset(consumed), frozenset(named))


def declare_args(
    instruction: Instruction,
    args: dict[str, str],
    build_args: Mapping[str, str],
    global_args: Mapping[str, str],
    dockerfile: Dockerfile,
    *,
    environment: Mapping[str, str] | None = None,
) -> None:
    """Adds the build arguments that an ARG instruction declares to `args`.

    Each value comes from `build_args`, the instruction's default or `global_args`, in that order. A default may refer
    to variables in `environment` and to earlier arguments; if both have a name, the argument wins.

    Raises:
        DockerfileError: a name or default is malformed.
    """
    if not instruction.args:
        raise dockerfile.error(instruction.line, "ARG has no name; write ARG name or ARG name=default")
    for word in instruction.args:
        name, equals, default = word.partition("=")
        if not name.isidentifier() or not name.isascii():
            raise dockerfile.error(
                instruction.line, f"ARG: {name!r} is not a valid name; use letters, digits and underscores"
            )
        if name in build_args:
            args[name] = build_args[name]
        elif equals:
            try:
                args[name] = expand(default, {**(environment or {}), **args}, escape=dockerfile.escape)
            except ExpansionError as error:
                raise dockerfile.error(instruction.line, f"ARG {name}: {error}") from error
        elif name in global_args:
            args[name] = global_args[name]
        if len(args) > ARGS_MAX:
            raise dockerfile.error(instruction.line, f"there are more than {ARGS_MAX} arguments")


def expanded_words(
    plan: BuildPlan,
    stage: Stage,
    build_args: Mapping[str, str],
    environment: dict[str, str],
    words_of: Callable[[Instruction], Iterable[str]],
) -> Iterator[str]:
    """Yields the words that `words_of` selects from each of a stage's instructions, with their variables expanded.

    As a side effect, the stage's ``ENV`` variables are added to `environment`.
    """
    escape = plan.dockerfile.escape
    args: dict[str, str] = {}
    for item in stage.instructions:
        variables = {**environment, **args}
        # A line may need a variable from the base image, which only the node knows.
        with suppress(ExpansionError, DockerfileError):
            if item.keyword == "ARG":
                declare_args(item, args, build_args, plan.global_args, plan.dockerfile, environment=environment)
            elif item.keyword == "ENV":
                for name, value in zip(item.args[::2], item.args[1::2], strict=True):
                    environment[name] = expand(value, variables, escape=escape)
                    args.pop(name, None)
            for word in words_of(item):
                yield expand(word, variables, escape=escape)


def _stage(
    dockerfile: Dockerfile,
    first: Instruction,
    rest: tuple[Instruction, ...],
    earlier: tuple[Stage, ...],
    global_args: Mapping[str, str],
    *,
    named: Collection[str],
) -> Stage:
    try:
        base = expand(first.args[0], global_args, escape=dockerfile.escape)
        platform = expand(first.flags.get("platform", ""), global_args, escape=dockerfile.escape)
    except ExpansionError as error:
        raise dockerfile.error(first.line, f"FROM: {error}") from error
    if problem := platform_problem(platform):
        raise dockerfile.error(first.line, f"FROM --platform: {problem}")
    if not base:
        raise dockerfile.error(first.line, f"FROM {first.args[0]} expands to an empty image name; give the ARG a value")
    name = first.args[2].lower() if len(first.args) == 3 else ""
    if name and not _is_stage_name(name):
        raise dockerfile.error(first.line, f"FROM ... AS {name}: a stage name must start with a letter; rename it")
    if base.lower() in named:
        return Stage(len(earlier), name, base.lower(), first.line, first.text, rest, platform)
    base_index = max((stage.index for stage in earlier if stage.name == base.lower()), default=None)
    return Stage(len(earlier), name, base, first.line, first.text, rest, platform, base_index)


def _is_stage_name(name: str) -> bool:
    return name[0].isalpha() and all(character.isalnum() or character in "-_." for character in name)
