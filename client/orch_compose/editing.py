"""Loads a stack again from the source that its release has stored, with changed variables or files.

This is what ``orch env set`` and the web UI's editor deploy (decision 125). It never reads a file or a variable of the
machine that it runs on. What only a checkout can provide is taken from what runs now.
"""

import errno
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from orch_compose.inputs import project_path
from orch_compose.kept_settings import keep_running_settings, unaffected_services
from orch_compose.loaded_stack import LoadedStack
from orch_compose.loader import LoadOptions, SourceFile, load_stack
from orch_compose.sources import DOTENV
from orch_compose.stack_name import NameSource
from orch_compose.syntax.report import Cause, ComposeError, Problem
from orch_model.stored_variables import contains_value, variable_problems
from orch_proto.control_pb2 import GetStackSourceResponse, StackEdit
from orch_proto.specs_pb2 import StackSource, StackSpec
from orch_support.text import first_few

#: The project directory of a stack that was created in the web UI.
_PLACEHOLDER_DIRECTORY: Final = "/project"
_NAMED_VARIABLES: Final = 5


def load_edited(
    stored: GetStackSourceResponse,
    *,
    files: Mapping[str, str],
    variables: Mapping[str, str],
    removed_variables: Collection[str],
    environment: Mapping[str, str] = frozendict(),
) -> LoadedStack:
    """Returns a stack as its stored source describes it after a change. `orch.edit_stack` explains the arguments.

    Raises:
        ComposeError: the changed stack is not valid, or needs a file that only the user's checkout has.
    """
    name = stored.running.name
    old = stored.source
    new = _edited_source(old, files, variables, removed_variables)
    new.local_variables.update({key: environment[key] for key in removed_variables if key in environment})
    problems = [Problem(None, "", text) for text in variable_problems(new.stored_variables)]
    if problems:
        raise ComposeError(problems)
    before, after = _load(name, old), _load(name, new)
    warnings = [warning for warning in after.warnings if _is_new_warning(warning, before)]
    unaffected = unaffected_services(before.spec, after.spec)
    warnings += [each for each in keep_running_settings(before, after, stored.running) if each.path not in unaffected]
    warnings += _variable_warnings(name, old, after.source, variables)
    if before.builds != after.builds:
        warnings.append(Problem(None, "build", "the change builds no image", "", "to build, run orch deploy"))
    edit = StackEdit(
        release=stored.release,
        current_release=stored.current_release,
        changes_files=bool(files),
        unaffected_services=unaffected,
    )
    return after._replace(builds=(), relative_mounts=(), warnings=tuple(warnings), edit=edit)


def _edited_source(
    old: StackSource, files: Mapping[str, str], variables: Mapping[str, str], removed_variables: Collection[str]
) -> StackSource:
    new = StackSource()
    new.CopyFrom(old)
    new.stored_variables.update(variables)
    for name in removed_variables:
        new.stored_variables.pop(name, None)
    if not old.compose_files:
        new.directory = _PLACEHOLDER_DIRECTORY
        for path in files:
            new.compose_files.add(path=path)
    known = {file.path: file for file in (*new.compose_files, *new.other_files)}
    for path, text in files.items():
        if path not in known:
            raise ComposeError([Problem(None, path, "the stack has no such file", "", "to add it, run orch deploy")])
        known[path].text = text
    return new


def _load(name: str, source: StackSource) -> LoadedStack:
    if not source.compose_files:  # The variables are being stored before the first deploy.
        only_variables = StackSource(stored_variables=source.stored_variables)
        return LoadedStack(StackSpec(name=name), (), (), only_variables, NameSource.COMMAND_LINE)
    texts = {file.path: file.text for file in (*source.compose_files, *source.other_files)}

    def read_file(path: str, _limit: int) -> bytes:
        text = texts.get(project_path(path, source.directory))
        if text is None:
            raise FileNotFoundError(errno.ENOENT, "it was not deployed with the stack")
        return text.encode()

    options = LoadOptions(
        source.directory,
        dict(source.local_variables),
        name,
        frozenset(source.profiles),
        env_files=(SourceFile(DOTENV, ""),),  # The values that came from .env are among the local variables.
        stored_variables=dict(source.stored_variables),
        keeps_content=True,
    )
    try:
        return load_stack([SourceFile(file.path, file.text) for file in source.compose_files], options, read_file)
    except ComposeError as error:
        raise ComposeError(_with_advice(problem, name) for problem in error.problems) from None


def _with_advice(problem: Problem, stack: str) -> Problem:
    """Replaces the advice that assumes a checkout and a shell."""
    if problem.cause == Cause.UNREADABLE_FILE:
        return problem._replace(hint="to add a file, run orch deploy")
    if problem.cause == Cause.UNSET_VARIABLE:
        return problem._replace(hint=f"store it as a variable of stack {stack}, or give it a default in the file")
    return problem


def _is_new_warning(warning: Problem, before: LoadedStack) -> bool:
    """Returns whether the change has caused a warning. The user has seen the others when deploying the stack."""
    return all((warning.path, warning.what) != (old.path, old.what) for old in before.warnings)


def _variable_warnings(stack: str, old: StackSource, new: StackSource, changed: Collection[str]) -> Iterator[Problem]:
    """Yields a warning for each changed variable that has less effect than the user probably expects."""
    if pinned := sorted(old.local_variables.keys() & set(changed)):
        what = f"deploys will now ignore their own values of {first_few(pinned, _NAMED_VARIABLES)}"
        yield Problem(None, stack, what, "", "do not store a variable that your pipeline sets, such as an image's tag")
    old_values = {**old.local_variables, **old.stored_variables}
    new_values = {**new.local_variables, **new.stored_variables}
    for name in sorted(changed):
        if new.compose_files and name not in new.used_variables:
            why = f"the file of stack {stack} does not refer to it"
            advice = f"to pass it to a service, add `{name}: ${{{name}}}` to its environment"
            yield Problem(None, name, "it has no effect yet", why, advice)
        if old_values.get(name, new_values[name]) == new_values[name]:
            continue
        # Typically a URL that .env has built from a password.
        for other in sorted(new_values.keys() - {name}):
            if contains_value(new_values[other], old_values[name]):
                yield Problem(None, other, f"it still contains the old value of {name}", "", f"set {other} too")
        for file in new.other_files:
            if contains_value(file.text, old_values[name]):
                why, advice = "stored variables do not change files", "edit it in the web UI, or in your checkout"
                yield Problem(None, file.path, f"it still contains the old value of {name}", why, advice)
