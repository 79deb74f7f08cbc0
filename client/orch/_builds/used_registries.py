"""Finds the base images and registries that a build uses, so that a worker gets only the images and logins it needs.

The node also parses the Dockerfile, but cannot be trusted to choose which credentials it receives. If the scan misses a
registry, the node has to use its own credentials. The gateway runs this scan on the Dockerfiles of all its clients, so
its cost is capped: it skips values that are too expensive to expand, whereas `orch_model.builds.order.used_images` is
exact.
"""

import contextlib
import re
from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import Any

from orch_model.builds.dockerfile import mount_specs
from orch_model.builds.dockerfile.parser import Dockerfile, parse
from orch_model.builds.errors import DockerfileError
from orch_model.builds.expand import expand
from orch_model.images.references import unambiguous
from orch_model.images.registries import registry_of

#: The maximum length of an expanded value. The gateway scans its clients' Dockerfiles, in which variables could expand
#: to a huge text. No image name is this long.
_VALUE_CHARACTERS_MAX = 512
_VARIABLES_MAX = 5000
#: A substitution with a pattern, such as ``${NAME#PATTERN}``, compiles a regular expression, so it counts as this many
#: variables towards `_VARIABLES_MAX`.
_PATTERN_COST = 100
_WITH_PATTERN = re.compile(r"\$\{[^{}:]+?[#%/]")


def used_bases(request: Mapping[str, Any]) -> list[str]:
    """Returns the images that an encoded build request builds on or copies from, normalised as the builder does."""
    image_contexts = request.get("images", {})
    context_names = {*image_contexts, *request.get("folders", ()), *request.get("urls", ())}
    images: set[str] = set()
    with contextlib.suppress(DockerfileError):  # The node reports the syntax error.
        # A named context takes the place of the image with that name.
        images = set(_images(parse(request["dockerfile"]), request.get("build_args", {}))) - context_names
    return sorted({unambiguous(image) for image in (*images, *image_contexts.values())})


def used_registries(request: Mapping[str, Any], bases: Iterable[str]) -> list[str]:
    """Returns the registries that a build request uses: for its base images (`bases`), its caches and its pushes."""
    images = set(bases).union(*(request.get(key, ()) for key in ("cache_from", "cache_to", "push")))
    return sorted({registry_of(image) for image in images if not image.startswith("sha256:")})


def _images(dockerfile: Dockerfile, build_args: Mapping[str, str]) -> Iterator[str]:
    """Yields the images that a Dockerfile names in ``FROM`` and ``from=``, with variables expanded.

    The names of the Dockerfile's own stages are skipped.
    """
    global_args = {name: value[:_VALUE_CHARACTERS_MAX] for name, value in build_args.items()}
    variables: MutableMapping[str, str] = global_args  # An ARG before the first FROM is global.
    stages = {"", "scratch"}
    cost = 0

    def expanded(word: str, values: Mapping[str, str]) -> str:
        nonlocal cost
        if len(word) > _VALUE_CHARACTERS_MAX:
            return ""
        cost += word.count("$") + _PATTERN_COST * len(_WITH_PATTERN.findall(word))
        if cost > _VARIABLES_MAX and "$" in word:
            return ""
        return expand(word, values, escape=dockerfile.escape)[:_VALUE_CHARACTERS_MAX]

    for item in dockerfile.instructions:
        with contextlib.suppress(ValueError):  # the node reports invalid instructions
            match item.keyword:
                case "ARG":
                    for name, has_default, default in (word.partition("=") for word in item.args):
                        if has_default and name not in build_args:
                            variables[name] = expanded(default, variables)
                case "FROM":
                    base, *alias = item.args
                    image = expanded(base, global_args)
                    if image.lower() not in stages:
                        yield image
                    stages.update(name.lower() for name in alias[1:])
                    variables = ChainMap({}, global_args)
                case "COPY" | "RUN":
                    sources = (
                        expanded(word, variables) for word in (item.flags.get("from", ""), *mount_specs.origins(item))
                    )
                    yield from (source for source in sources if source.lower() not in stages and not source.isdigit())
