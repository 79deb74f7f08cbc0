"""Resolves relative paths in an extended or included file against that file's directory."""

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from orch_compose.syntax.nodes import ListNode, MapNode, Node, ScalarNode, is_null
from orch_model.builds.spec import is_remote
from orch_model.volumes.drivers import FileSystem


def rebase_project(root: MapNode, directory: str) -> MapNode:
    """Returns a copy of a parsed file with its relative paths resolved against ``directory``.

    This covers the paths in services, volumes, secrets and configs.
    """
    files = each_named(lambda item: change_entries(item, {"file": partial(_absolute, directory)}))
    services = each_named(partial(rebase_service, directory=directory))
    volumes = each_named(lambda item: change_entries(item, {"driver_opts": partial(_bound_device, directory)}))
    return change_entries(root, {"services": services, "volumes": volumes, "secrets": files, "configs": files})


def _bound_device(directory: str, options: Node) -> Node:
    if not isinstance(options, MapNode):
        return options
    texts = {name: node.text for name, node in options.entries.items() if isinstance(node, ScalarNode)}
    if not FileSystem.parse(texts).is_bind:
        return options
    return change_entries(options, {"device": partial(_absolute, directory)})


def each_named(change: Callable[[MapNode], Node]) -> Callable[[Node], Node]:
    """Returns a function that copies a section such as ``services``, applying ``change`` to each definition in it."""

    def apply(node: Node) -> Node:
        if not isinstance(node, MapNode):
            return node
        entries = {key: change(item) if isinstance(item, MapNode) else item for key, item in node.entries.items()}
        return replace(node, entries=entries)

    return apply


def _with_text(node: ScalarNode, text: str) -> ScalarNode:
    return replace(node, value=text, text=text, was_relative=node.is_relative_path)


def _join(directory: str, path: str) -> str:
    is_relative_to_file = path and not path.startswith("~") and "://" not in path
    return os.path.normpath(os.path.join(directory, path)) if is_relative_to_file else path


def _absolute(directory: str, node: Node) -> Node:
    if not isinstance(node, ScalarNode) or is_null(node):
        return node
    return _with_text(node, _join(directory, node.text))


def rebase_service(service: MapNode, directory: str) -> MapNode:
    """Returns a copy of a service definition with its relative paths resolved against ``directory``.

    This covers build contexts, env and label files, seccomp profiles and bind mounts.
    """
    return change_entries(
        service,
        {
            "build": partial(_build, directory),
            "env_file": each_item(partial(_env_file, directory)),
            "label_file": each_item(partial(_absolute, directory)),
            "security_opt": each_item(partial(_security_option, directory)),
            "volumes": each_item(partial(_volume, directory)),
        },
    )


def _env_file(directory: str, node: Node) -> Node:
    if isinstance(node, MapNode):
        return change_entries(node, {"path": partial(_absolute, directory)})
    return _absolute(directory, node)


def _build(directory: str, node: Node) -> Node:
    if not isinstance(node, MapNode):
        return _context(directory, node)
    named = partial(_named_contexts, directory)
    return change_entries(node, {"context": partial(_context, directory), "additional_contexts": named, "ssh": named})


def _is_local(context: str) -> bool:
    return not context.startswith("service:") and not is_remote(context)


def _context(directory: str, node: Node) -> Node:
    return _absolute(directory, node) if isinstance(node, ScalarNode) and _is_local(node.text) else node


def _named_contexts(directory: str, node: Node) -> Node:
    if isinstance(node, MapNode):
        return change_entries(node, dict.fromkeys(node.entries, partial(_context, directory)))
    return each_item(partial(_path_after, "=", directory))(node)


def _path_after(separator: str, directory: str, node: Node) -> Node:
    """Resolves the relative path in a value such as ``NAME=path`` against `directory`.

    The path is the part after the first `separator`. A URL or a ``service:`` reference is left unchanged.
    """
    if not isinstance(node, ScalarNode):
        return node
    name, _, path = node.text.partition(separator)
    if not path or not _is_local(path):
        return node
    return _with_text(node, name + separator + _join(directory, path))


def _security_option(directory: str, node: Node) -> Node:
    text = node.text if isinstance(node, ScalarNode) else ""
    if not text.startswith("seccomp") or "unconfined" in text:
        return node
    return _path_after("=" if "=" in text else ":", directory, node)


def _volume(directory: str, node: Node) -> Node:
    if isinstance(node, ScalarNode):
        source, colon, rest = node.text.partition(":")
        if colon and source.startswith("."):  # Any other source is absolute, starts with ~, or names a volume.
            return _with_text(node, f"{_join(directory, source)}:{rest}")
    elif isinstance(node, MapNode):
        kind = node.entries.get("type")
        if isinstance(kind, ScalarNode) and kind.text == "bind":
            return change_entries(node, {"source": partial(_absolute, directory)})
    return node


def each_item(change: Callable[[Node], Node]) -> Callable[[Node], Node]:
    """Returns a function that applies ``change`` to each item of a list, or to a single value."""

    def apply(node: Node) -> Node:
        if isinstance(node, ListNode):
            return ListNode([change(item) for item in node.items], node.mark, node.tag)
        return change(node)

    return apply


def change_entries(node: MapNode, changes: dict[str, Callable[[Node], Node]]) -> MapNode:
    """Returns a copy of a YAML mapping with some values transformed. `changes` maps a key to the function to apply."""
    entries = {key: changes[key](value) if key in changes else value for key, value in node.entries.items()}
    return replace(node, entries=entries)
