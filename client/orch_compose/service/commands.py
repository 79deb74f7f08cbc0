"""Parses ``command``, ``entrypoint``, ``post_start`` and ``pre_stop``."""

from collections.abc import Mapping

from orch_compose.syntax.encoding import valid_text
from orch_compose.syntax.nodes import ListNode, ScalarNode, describe
from orch_compose.syntax.short_forms import split_command
from orch_compose.syntax.view import MappingView
from orch_proto.types_pb2 import Hook


def read_command(service: MappingView, key: str) -> list[str] | None:
    """Parses a ``command`` or ``entrypoint`` into a list of arguments, splitting a string with shell quoting rules.

    Returns None if the key is missing or invalid, in which case the image's value applies. An empty list clears the
    image's value.
    """
    node = service.get(key)
    if isinstance(node, ListNode):
        words = []
        for index, item in enumerate(node.items):
            if isinstance(item, ScalarNode) and isinstance(item.value, str):
                words.append(item.text)
            else:
                service.report.error(
                    item.mark,
                    f"{service.where(key)}[{index}]",
                    "command arguments must be strings",
                    f"got {describe(item)}",
                    "put it in quotes",
                )
        return words
    if not isinstance(node, ScalarNode):
        return None
    if not isinstance(node.value, str):
        service.error(
            key, "a command must be a string or a list of strings", f"got {describe(node)}", "put it in quotes"
        )
        return None
    try:
        return split_command(node.text)
    except ValueError as error:
        service.error(key, f"{node.text!r} is not a valid command", str(error), "close the quote, or write a list")
        return None


def read_hooks(service: MappingView, key: str, variables: Mapping[str, str]) -> list[Hook]:
    """Parses a service's ``post_start`` or ``pre_stop`` lifecycle hooks, in the order written.

    A name without a value in a hook's ``environment`` takes its value from `variables`.
    """
    hooks = []
    for node, path in service.items(key):
        view = MappingView(node, path, service.report)
        command = read_command(view, "command")
        if not command:
            view.error("command", "a value is required", "a hook needs a command to run", "add command:")
            continue
        directory = view.text("working_dir") or ""
        if directory and not directory.startswith("/"):
            view.error("working_dir", f"{directory!r} is not an absolute path", "it is a path in the container")
        env = {
            name: variables.get(name) if value is None else value for name, value in view.pairs("environment").items()
        }
        hooks.append(
            Hook(
                command=command,
                user=view.text("user") or "",
                working_dir=directory,
                env=[
                    valid_text(f"{name}={value}", node.mark, path, view.report)
                    for name, value in sorted(env.items())
                    if value is not None
                ],
            )
        )
    return hooks
