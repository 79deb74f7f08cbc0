"""Remembers who has changed a stack's services without its stack file, so that a deploy can name what it undoes.

The stack's history cannot answer that, because it keeps only a few releases. `Stack.manual_changes` therefore lists the
settings that were changed with ``service update``, Docker's API or the web UI. It never has their values.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from orch_manager.stacks.changes import field_changes
from orch_manager.stacks.parts import Deployment
from orch_manager.stacks.snapshots import declaration
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_model.job_runs import utc_minute
from orch_proto.control_pb2 import CHANGE_KIND_CREATE, CHANGE_KIND_REMOVE, ApplyStackRequest, FieldChange, ObjectChange
from orch_proto.objects_pb2 import ManualChange, Service, Stack, StackRelease
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_support.text import first_few

#: The most changes that a stack remembers. The oldest are dropped.
_KEPT: Final = 200
_NAMED_SETTINGS: Final = 10
#: The `ManualChange.setting` that stands for the removal of the whole service.
_REMOVAL: Final = ""
#: The entries of a plan that are not settings.
_ACTIONS: Final = ("tasks", "job run", "update")


def record_write(stack: Stack, old: ServiceSpec, new: ServiceSpec | None, author: str, now_ms: int) -> None:
    """Records the update or removal of one service in an editable stack. The specs are as a release stores them."""
    name = old.annotations.name
    if new is None:
        _record(stack, name, [_REMOVAL], author, now_ms)
        return
    settings = _settings(field_changes(old, new))
    _record(stack, name, settings, author, now_ms)
    deploy = next((each for each in (stack.current, *stack.history) if not each.is_piecemeal), StackRelease())
    for deployed in deploy.spec.services:
        if deployed.annotations.name == name:
            # A setting that was changed back to its deployed value leaves nothing to undo.
            different = _settings(field_changes(deployed, new))
            _forget(stack, name, [each for each in settings if not _overlaps(each, different)])


def record_scaling(transaction: Transaction, before: Iterable[Service], author: str, now_ms: int) -> None:
    """Records the scaling of services, which creates no release. `before` has the services as they were earlier."""
    for old in before:
        stored, new = transaction.get(Stack, old.stack_id), transaction.get(Service, old.id)
        if stored is None or new is None:
            continue
        stack = copy_of(stored)
        record_write(stack, declaration(transaction, old), declaration(transaction, new), author, now_ms)
        if stack.manual_changes != stored.manual_changes:
            transaction.update(stack)


def review_deploy(result: Deployment, stored: Stack, request: ApplyStackRequest, now_ms: int) -> None:
    """Warns of the manual changes that a deploy or rollback undoes, and adds the stack's new list to `result`."""
    written = next((item for item in result.updates if isinstance(item, Stack)), None)
    stack = written or copy_of(stored)
    by_service: dict[str, list[ManualChange]] = {}
    for each in stored.manual_changes:
        by_service.setdefault(each.service, []).append(each)
    for change in result.changes:
        if change.kind != OBJECT_KIND_SERVICE:
            continue
        manual = by_service.get(change.name, [])
        undone = [each for each in manual if _undoes(change, each)]
        if request.HasField("edit"):
            # An edit starts from the stored source, so it changes what the editor has put there only on purpose.
            reverted = [each for each in undone if not each.is_in_source]
            result.warnings += _warnings(reverted)
            _forget(stack, change.name, [each.setting for each in reverted])
            if request.edit.changes_files:
                _forget(stack, change.name, [each.setting for each in undone])
                settings = [_REMOVAL] if change.change == CHANGE_KIND_REMOVE else _settings(change.fields)
                _record(stack, change.name, settings, request.author, now_ms, is_in_source=True)
        else:
            result.warnings += _warnings(undone)
            # A stack file has adopted the changes that it does not undo. A rollback has only left them in place.
            ended = undone if request.HasField("rollback") else manual
            _forget(stack, change.name, [each.setting for each in ended])
    if written is None and stack.manual_changes != stored.manual_changes:
        result.updates.append(stack)


def _settings(fields: Iterable[FieldChange]) -> list[str]:
    return list(dict.fromkeys(field.path for field in fields if field.path not in _ACTIONS))


def _overlaps(setting: str, others: Iterable[str]) -> bool:
    """Returns whether one of `others` is the same setting, or contains it, or is a part of it."""
    return any(f"{setting}.".startswith(f"{other}.") or other.startswith(f"{setting}.") for other in others)


def _undoes(change: ObjectChange, manual: ManualChange) -> bool:
    if manual.setting == _REMOVAL:
        return change.change == CHANGE_KIND_CREATE
    return change.change != CHANGE_KIND_CREATE and _overlaps(manual.setting, _settings(change.fields))


def _record(
    stack: Stack, service: str, settings: Collection[str], author: str, now_ms: int, *, is_in_source: bool = False
) -> None:
    _forget(stack, service, settings)
    for setting in settings:
        stack.manual_changes.add(
            service=service, setting=setting, author=author, at_unix_ms=now_ms, is_in_source=is_in_source
        )
    del stack.manual_changes[:-_KEPT]


def _forget(stack: Stack, service: str, settings: Collection[str]) -> None:
    if not settings:
        return
    for index, each in reversed(list(enumerate(stack.manual_changes))):
        if each.service == service and each.setting in settings:
            del stack.manual_changes[index]


def _warnings(undone: Sequence[ManualChange]) -> list[str]:
    """Returns a warning for each request that has made some of the `undone` changes to one service."""
    by_request: dict[tuple[int, str], list[ManualChange]] = {}
    for each in undone:
        by_request.setdefault((each.at_unix_ms, each.author), []).append(each)
    warnings = []
    for (at_ms, author), changes in by_request.items():
        settings = first_few([each.setting or "removing the service" for each in changes], _NAMED_SETTINGS)
        warnings.append(
            f"this undoes a change that {author} made to {changes[0].service} outside the stack file, "
            f"on {utc_minute(at_ms)}: {settings}"
        )
    return warnings
