"""Prepares the values in a plan for display: hides a stack's stored variables, and shortens long values.

Plans end up in the logs of pipelines, so the variables are hidden from every caller. Privileges are the exception,
because an administrator must see exactly what a deploy is granted.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from orch_manager.state.stored_values import stored_values
from orch_manager.store.tables import StoreReader
from orch_model.stored_variables import HIDDEN, hide_values, private_values
from orch_proto.control_pb2 import ApplyStackRequest, ApplyStackResponse, FieldChange, ObjectChange, PlanStackResponse
from orch_proto.objects_pb2 import Stack
from orch_rpc.errors import OrchError

#: The keys of a stack file whose values are, or contain, a command.
_COMMAND: Final = re.compile(r"command|entrypoint|healthcheck\.test|(post_start|pre_stop)\[\d+\](\.command)?")
#: The most characters of a value that a plan shows, and how many of them precede the first difference.
_LONGEST_VALUE: Final = 100
_CONTEXT: Final = 30
_LONGEST_ROUTE: Final = 250


class PlanValues:
    """Hides the stored variables of stacks in the plan, the warnings and the errors of a request about them.

    Args:
        stacks: the stacks as they were before the request.
        request: the deploy, which may store new values and add new names.
    """

    def __init__(self, stacks: Iterable[Stack], request: ApplyStackRequest | None = None) -> None:
        self._values = set(request.source.stored_variables.values() if request else ())
        self._hides_commands = bool(self._values)
        for stack in stacks:
            self._values = private_values(self._values, stack.current.spec) | stored_values(stack)
            self._hides_commands |= stack.has_stored_variables
        if request:
            self._values = private_values(self._values, request.spec)

    @classmethod
    def of_request(cls, reader: StoreReader, request: ApplyStackRequest) -> PlanValues:
        """Returns the instance for a deploy or rollback, or for its plan."""
        return cls(reader.find(Stack, name=request.spec.name), request)

    def hide(self, text: str) -> str:
        """Returns a text without the stored values."""
        return hide_values(text, self._values)

    def prepare(self, response: PlanStackResponse | ApplyStackResponse) -> None:
        """Hides and shortens the values in a plan or in the result of a deploy, in place."""
        self.prepare_changes(response.changes)
        response.warnings[:] = [self.hide(warning) for warning in response.warnings]
        if isinstance(response, PlanStackResponse):
            for placement in response.placements:
                placement.explanation = self.hide(placement.explanation)
                placement.stop_first_reason = self.hide(placement.stop_first_reason)

    def prepare_changes(self, changes: Iterable[ObjectChange]) -> None:
        """Hides and shortens the values in the entries of a plan, in place."""
        for change in changes:
            change.remark = self.hide(change.remark)
            change.compose_differences[:] = [self.hide(text) for text in change.compose_differences]
            for field in change.fields:
                self._prepare_field(field)

    def _prepare_field(self, field: FieldChange) -> None:
        before, after = field.old_value, field.new_value
        # A command is split into words, so a search might not find a value in it.
        if self._hides_commands and _COMMAND.fullmatch(field.path):
            before, after = (HIDDEN if text else "" for text in (before, after))
        # A route has many options, so it gets more room to keep its access rules from being cut off.
        longest = _LONGEST_ROUTE if field.path.startswith("x-orch.routes") else _LONGEST_VALUE
        field.old_value, field.new_value = _shortened(self.hide(before), self.hide(after), longest)
        field.path = self.hide(field.path)

    @contextmanager
    def hidden_in_errors(self) -> Iterator[None]:
        """A context manager that hides the stored values in the message of an `OrchError`."""
        try:
            yield
        except OrchError as error:
            error.why, error.advice = self.hide(error.why), self.hide(error.advice)
            error.what = self.hide(error.what)
            error.args = (self.hide(str(error)),)
            raise


def _shortened(before: str, after: str, longest: int) -> list[str]:
    """Returns `before` and `after`, each cut to `longest` characters around the point where they first differ."""
    values = [before, after]
    if max(len(before), len(after)) > longest:
        start = _common_length(before, after) - _CONTEXT
        values = [f"…{text[start:]}" if start > 0 else text for text in values]
    return [text if len(text) <= longest else f"{text[:longest]}…" for text in values]


def _common_length(before: str, after: str) -> int:
    for index, (old, new) in enumerate(zip(before, after, strict=False)):
        if old != new:
            return index
    return min(len(before), len(after))
