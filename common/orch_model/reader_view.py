"""Hides from readers the settings of a container that may contain a stack's stored variables. See decision 125.

Whole settings are hidden, and not only the stored values, because a stack file can put a value anywhere in them.
Managers and agents both apply this rule.
"""

from collections.abc import MutableSequence

from orch_model.stored_variables import HIDDEN
from orch_proto.specs_pb2 import ContainerSpec


def hide_environment_and_commands(container: ContainerSpec) -> None:
    """Replaces a container's environment values and all of its commands with `HIDDEN`, in place."""
    _hide_environment(container.env)
    _hide_command(container.entrypoint)
    _hide_command(container.args)
    test = container.healthcheck.test
    if len(test) > 1:  # The first word is the form of the check, such as CMD-SHELL.
        test[1:] = [HIDDEN]
    for hook in (*container.post_start, *container.pre_stop):
        _hide_environment(hook.env)
        _hide_command(hook.command)


def _hide_environment(entries: MutableSequence[str]) -> None:
    for index, entry in enumerate(entries):
        name, equals, _ = entry.partition("=")
        if equals:
            entries[index] = f"{name}={HIDDEN}"


def _hide_command(words: MutableSequence[str]) -> None:
    if words:
        words[:] = [HIDDEN]
