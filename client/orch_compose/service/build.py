"""Parses a service's ``build`` attribute into the description of an image build."""

import os
from collections.abc import Iterator

from orch_compose.project import Project
from orch_compose.service.container import read_hosts, read_ulimits
from orch_compose.syntax.nodes import MapNode, ScalarNode
from orch_compose.syntax.view import MappingView
from orch_model.builds.caches import cache_reference
from orch_model.builds.spec import IMAGE, Build, is_remote
from orch_model.images.references import image_reference_problem


def read_build(view: MappingView, image: str, root: MappingView, project: Project) -> Build | None:
    """Parses a service's ``build`` into the description of an image build. Returns None if it has no valid ``build``.

    Args:
        view: The service's definition.
        image: The name to give the built image.
        root: The whole file, in which ``service:NAME`` build contexts are looked up.
        project: The project that the service belongs to.
    """
    node = view.get("build")
    if isinstance(node, ScalarNode):
        return Build(_context(node.text, project), image=image, platforms=_service_platform(view))
    if not isinstance(node, MapNode):
        return None
    table = view.view("build")
    context = _context(table.text("context") or ".", project)
    dockerfile = table.text("dockerfile") or ""
    inline = table.text("dockerfile_inline") or ""
    if dockerfile and inline:
        table.error(
            "dockerfile_inline", "conflicts with dockerfile", "a build uses a single Dockerfile", "remove one of them"
        )
    if dockerfile and not is_remote(context):
        dockerfile = os.path.normpath(os.path.join(context, dockerfile))
    args = {
        name: project.variables.get(name) if value is None else value for name, value in table.pairs("args").items()
    }
    tags: tuple[str, ...] = ()
    for tag in table.unique_strings("tags"):
        if problem := image_reference_problem(tag):
            table.warn("tags", f"the invalid image name {tag!r} is ignored", problem)
        else:
            tags += (tag,)
    return Build(
        context,
        image=image,
        dockerfile=dockerfile,
        inline=inline,
        tags=tags,
        secrets=_build_secrets(table, project),
        secret_problems=_secret_problems(table, project),
        agents={name: project.path(path) if path else "" for name, path in table.pairs("ssh").items()},
        named=_build_contexts(table, root, project),
        build_args={name: value for name, value in args.items() if value is not None},
        labels=table.label_pairs("labels"),
        target=table.text("target") or "",
        no_cache=bool(table.boolean("no_cache")),
        no_cache_stages=table.unique_strings("no_cache_filter"),
        cache_from=_caches(table, "cache_from"),
        cache_to=_caches(table, "cache_to"),
        pull=bool(table.boolean("pull")),
        network=_build_network(table),
        platforms=_build_platforms(table, view),
        hosts={entry.hostname: entry.address for entry in read_hosts(table)},
        shm_bytes=table.size_bytes("shm_size", 1) or 0,
        ulimits={limit.name: [limit.soft, limit.hard] for limit in read_ulimits(table)},
        allow=["security.insecure"] if _is_insecure(table) else [],
    )


def _is_insecure(table: MappingView) -> bool:
    """Returns whether a build's ``privileged`` or ``entitlements`` allows ``RUN --security=insecure``.

    Unknown entitlements are reported as errors.
    """
    entitlements = table.unique_strings("entitlements")
    for word in entitlements:
        if word not in ("security.insecure", "network.host"):
            known = "security.insecure, and network.host, which every build has"
            table.error("entitlements", f"{word!r} is not a valid entitlement", f"known: {known}")
    return bool(table.boolean("privileged")) or "security.insecure" in entitlements


def _build_contexts(table: MappingView, root: MappingView, project: Project) -> dict[str, str]:
    """Returns a build's ``additional_contexts`` by name, each as a directory, a Git URL or ``docker-image://IMAGE``.

    A context written as ``service:NAME`` is converted to the image of that service.
    """
    result = {}
    for name, value in table.pairs("additional_contexts").items():
        text = value or ""
        other = text.removeprefix("service:")
        services = root.view("services")
        if text.startswith("service:"):
            if not services.has(other):
                table.error("additional_contexts", f"there is no service {other!r}", "", "use a service from this file")
                continue
            image = services.view(other).text("image") or f"{project.stack}_{other}:latest"
            text = IMAGE + image
        elif not text or _is_unknown_url(text):
            why = "expected a directory, a Git URL, service:NAME or docker-image://IMAGE"
            table.error("additional_contexts", f"{name} cannot be {text!r}", why)
            continue
        result[name] = text if text.startswith(IMAGE) else _context(text, project)
    return result


def _is_unknown_url(context: str) -> bool:
    return "://" in context.removeprefix(IMAGE) and not is_remote(context)


def _caches(table: MappingView, key: str) -> list[str]:
    """Returns the image references of the registry caches in a build's ``cache_from`` or ``cache_to``.

    Caches that orch does not support are left out with a warning.
    """
    names = []
    for word in table.unique_strings(key):
        try:
            names.append(cache_reference(word))
        except ValueError as error:
            table.warn(key, f"{word!r} has no effect", *error.args)
    return [name for name in names if name]


def _build_network(table: MappingView) -> str:
    network = table.text("network") or ""
    if network not in ("", "default", "host", "none"):
        table.warn("network", f"{network!r} is ignored", "steps use the node's network", "use default, host or none")
        return ""
    return network


def _build_platforms(table: MappingView, service: MappingView) -> tuple[str, ...]:
    """Returns the platform to build an image for as a 1-tuple, or an empty tuple for the building node's platform.

    A deploy does not push its images, so it cannot build for several platforms. If ``build.platforms`` lists several or
    none, the service's ``platform`` is used, with a warning in the first case.
    """
    platforms = tuple(table.unique_strings("platforms"))
    if len(platforms) > 1:
        which = service.text("platform") or "the platform of the building node"
        why = "a deploy does not push its images"
        advice = "for all platforms, use orch build --push --platform"
        table.warn("platforms", f"only {which} is built", why, advice)
        return _service_platform(service)
    return platforms or _service_platform(service)


def _service_platform(service: MappingView) -> tuple[str, ...]:
    platform = service.text("platform")
    return (platform,) if platform else ()


def build_secret_keys(root: MappingView) -> frozenset[str]:
    """Returns the keys of all secrets that the services of a stack file list in ``build.secrets``."""
    tables = (service.view("build") for _, service in root.named("services"))
    return frozenset(source for table in tables for source, _ in _secret_uses(table))


def _secret_uses(table: MappingView) -> Iterator[tuple[str, str]]:
    """Yields (key in the top-level ``secrets``, ID in the Dockerfile) for each entry of ``build.secrets``."""
    for node, path in table.items("secrets"):
        source = target = node.text if isinstance(node, ScalarNode) else ""
        if isinstance(node, MapNode):
            view = MappingView(node, path, table.report)
            source = view.text("source") or ""
            target = view.text("target") or source
        yield source, target


def _secret_problems(table: MappingView, project: Project) -> tuple[str, ...]:
    sources = sorted({source for source, _ in _secret_uses(table)})
    return tuple(str(problem) for source in sources for problem in project.build_secrets[source].problems)


def _build_secrets(table: MappingView, project: Project) -> dict[str, bytes]:
    """Returns the contents of ``build.secrets``, keyed by the ID used in the Dockerfile."""
    result = {}
    for source, target in _secret_uses(table):
        data = project.secret_data.get(source)
        if data is None and source not in project.secrets:
            table.error(
                "secrets", f"{source!r} is not defined", "it is not in the top-level `secrets:`", "add it there"
            )
        elif project.secrets[source].external:
            table.error(
                "secrets",
                f"the content of {source!r} is not available to the build",
                "it is external",
                "define the secret with file: or environment: instead",
            )
        elif data is not None:
            result[target] = data
    return result


def _context(text: str, project: Project) -> str:
    return text if is_remote(text) else project.path(text)
