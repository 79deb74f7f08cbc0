"""Resolves relative paths in an extended or included file against that file's directory."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from orch_compose.syntax.nodes import ListNode, MapNode, Node, ScalarNode, is_null
from orch_model.builds.spec import is_remote
from orch_model.volumes.drivers import FileSystem


def rebase_project(root: MapNode, directory: str) -> MapNode:
    """Returns the file with the paths of its services, volumes, secrets and configs resolved against ``directory``."""
    files = each_named(lambda item: change_entries(item, {"file": partial(_absolute, directory)}))
    services = each_named(partial(rebase_service, directory=directory))
    volumes = each_named(lambda item: change_entries(item, {"driver_opts": partial(_bound_device, directory)}))
    return change_entries(root, {"services": services, "volumes": volumes, "secrets": files, "configs": files})


def _bound_device(directory: str, options: Node) -> Node:
    if not isinstance(options, MapNode):
        return options
    texts = {name: node.text for name, node in options.entries.items() if isinstance(node, ScalarNode)}
    return change_entries(options, {"device": partial(_absolute, directory)} if FileSystem.parse(texts).is_bind else {})


def each_named(change: Callable[[MapNode], Node]) -> Callable[[Node], Node]:
    """Returns a function that applies ``change`` to every definition in a section such as ``services``."""

    def apply(node: Node) -> Node:
        if not isinstance(node, MapNode):
            return node
        entries = {key: change(item) if isinstance(item, MapNode) else item for key, item in node.entries.items()}
        return replace(node, entries=entries)

    return apply


def _absolute(directory: str, node: Node) -> Node:
    if not isinstance(node, ScalarNode) or is_null(node) or node.text[:1] in ("", "~") or "://" in node.text:
        return node
    text = os.path.normpath(os.path.join(directory, node.text))
    return replace(node, value=text, text=text)


def rebase_service(service: MapNode, directory: str) -> MapNode:
    """Returns the service with its relative paths made absolute."""
    path = partial(_absolute, directory)

    def under(key: str) -> Callable[[Node], Node]:
        """Returns a function that resolves a scalar, or the value of ``key`` in a mapping."""

        def change(node: Node) -> Node:
            if isinstance(node, ScalarNode):
                return path(node)
            return change_entries(node, {key: path}) if isinstance(node, MapNode) else node

        return change

    def context(node: Node) -> Node:
        return (
            node
            if isinstance(node, ScalarNode) and (node.text.startswith("service:") or is_remote(node.text))
            else path(node)
        )

    def after(separator: str) -> Callable[[Node], Node]:
        """Returns a function that resolves the path after a separator, as in ``NAME=path``."""

        def change(node: Node) -> Node:
            if not isinstance(node, ScalarNode):
                return node
            name, found, rest = node.text.partition(separator)
            moved = context(replace(node, value=rest, text=rest)) if found and rest else None
            if not isinstance(moved, ScalarNode):
                return node
            return replace(node, value=f"{name}{separator}{moved.text}", text=f"{name}{separator}{moved.text}")

        return change

    def contexts(node: Node) -> Node:
        if isinstance(node, MapNode):
            return change_entries(node, dict.fromkeys(node.entries, context))
        return each_item(after("="))(node)

    def security(node: Node) -> Node:
        if not isinstance(node, ScalarNode) or not node.text.startswith("seccomp") or "unconfined" in node.text:
            return node
        return after("=" if "=" in node.text else ":")(node)

    def build(node: Node) -> Node:
        if isinstance(node, MapNode):
            return change_entries(node, {"context": context, "additional_contexts": contexts, "ssh": contexts})
        return context(node)

    def volume(node: Node) -> Node:
        if isinstance(node, ScalarNode):
            source, colon, rest = node.text.partition(":")
            if not colon or not source.startswith("."):
                return node
            text = f"{os.path.normpath(os.path.join(directory, source))}:{rest}"
            return replace(node, value=text, text=text)
        kind = node.entries.get("type") if isinstance(node, MapNode) else None
        is_bind = isinstance(kind, ScalarNode) and kind.text == "bind"
        return under("source")(node) if is_bind else node

    changes = {
        "build": build,
        "env_file": each_item(under("path")),
        "label_file": each_item(path),
        "security_opt": each_item(security),
        "volumes": each_item(volume),
    }
    return change_entries(service, changes)


def each_item(change: Callable[[Node], Node]) -> Callable[[Node], Node]:
    """Returns a function that applies ``change`` to each item of a list, or to a single value."""
    return lambda node: (
        ListNode([change(item) for item in node.items], node.mark, node.tag)
        if isinstance(node, ListNode)
        else change(node)
    )


def change_entries(node: MapNode, changes: dict[str, Callable[[Node], Node]]) -> MapNode:
    """Returns a copy of the mapping with each function of ``changes`` applied to the value of its key."""
    entries = {key: changes[key](value) if key in changes else value for key, value in node.entries.items()}
    return MapNode(entries, node.mark, node.key_marks, node.tag)
