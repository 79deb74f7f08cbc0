"""Helpers that load stack files from strings, without touching the disk."""

from collections.abc import Mapping

from orch_compose.loader import LoadedStack, LoadOptions, SourceFile, load_stack
from orch_compose.syntax.report import ComposeError
from orch_proto.control_pb2 import GetStackSourceResponse
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec, StackSpec

DIRECTORY = "/stack"


def load(
    *texts: str,
    files: Mapping[str, str] | None = None,
    env: Mapping[str, str] | None = None,
    profiles: frozenset[str] = frozenset(),
    stack: str = "shop",
) -> LoadedStack:
    """Loads the texts as files a.yml, b.yml, … in a directory whose other files are ``files``."""

    def read(path: str, limit: int) -> bytes:
        for name, content in (files or {}).items():
            if path == f"{DIRECTORY}/{name}":
                return content.encode("utf-8", "surrogateescape")[: limit + 1]
        raise FileNotFoundError(2, "No such file or directory", path)

    sources = [SourceFile(f"{'abcdef'[index]}.yml", text) for index, text in enumerate(texts)]
    return load_stack(sources, LoadOptions(DIRECTORY, env or {}, stack=stack, profiles=profiles), read)


def as_stored(loaded: LoadedStack, running: StackSpec | None = None) -> GetStackSourceResponse:
    """Returns what `Stacks.source` returns after a stack's first deploy. `running` defaults to the loaded spec."""
    stored = GetStackSourceResponse(source=loaded.source, release=1, current_release=1, running=running or loaded.spec)
    for secret in stored.running.secrets:
        secret.ClearField("data")
    for config in stored.running.configs:
        config.ClearField("data")
    return stored


def service(text: str, **options: object) -> ServiceSpec:
    """Loads a stack whose only service, ``web``, has the YAML ``text``, and returns that service."""
    loaded = load(f"services:\n  web:\n    image: web\n{indent(text)}", **options)  # type: ignore[arg-type]
    return loaded.spec.services[0]


def container(text: str, **options: object) -> ContainerSpec:
    """Returns the container spec for a service's YAML."""
    return service(text, **options).task.container


def indent(text: str) -> str:
    """Indents the text to the level of a service's attributes."""
    return "".join(f"    {line}\n" for line in text.splitlines())


def problems(*texts: str, **options: object) -> list[str]:
    """Returns the errors from loading the texts, if any."""
    try:
        load(*texts, **options)  # type: ignore[arg-type]
    except ComposeError as error:
        return [str(problem) for problem in error.problems]
    return []


def service_problems(text: str, **options: object) -> list[str]:
    """Returns the errors in a service's YAML."""
    return problems(f"services:\n  web:\n    image: web\n{indent(text)}", **options)
