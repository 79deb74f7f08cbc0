"""Renders the contents of a task's secret and config files, expanding templates where enabled."""

from collections.abc import Mapping
from pathlib import PurePosixPath

from orch_agent.errors import TaskFailure
from orch_model.templates import files
from orch_model.templates.placeholders import NodeFacts, action_length, expand, facts_of
from orch_model.templates.syntax import TemplateError
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types


class FileRenderer:
    """Renders the contents of one task's secrets and configs, expanding those that are templates.

    A template refers to another secret or config by the name of its file in the task.

    Args:
        task, node: provide the placeholder values.
        secrets, configs: the task's secrets and configs by ID.
    """

    def __init__(
        self,
        task: objects.Task,
        node: NodeFacts,
        secrets: Mapping[str, objects.Secret],
        configs: Mapping[str, objects.Config],
    ) -> None:
        spec = task.spec.container
        self._size_bytes = self._action_length = 0
        self._values: dict[str, dict[str, str]] = {
            "fact": facts_of(task, node),
            "label": dict(task.service_labels),
            "env": _variables(task, node),
            "secret": {
                _file_name(use.file.path or use.secret_name): _text(secrets[use.secret_id].spec.data)
                for use in spec.secrets
                if use.secret_id in secrets
            },
            "config": {
                _file_name(use.file.path or use.config_name): _text(configs[use.config_id].spec.data)
                for use in spec.configs
                if use.config_id in configs
            },
        }

    def render(self, stored: objects.Secret | objects.Config) -> bytes:
        """Returns the file contents for a secret or config.

        Raises:
            TaskFailure: the template is not valid, is too large, or refers to something that the task does not use.
        """
        name = stored.spec.annotations.name
        data = self._filled(name, _text(stored.spec.data)) if stored.spec.templated else stored.spec.data
        self._size_bytes += len(data)
        _check_total(name, self._size_bytes, defaults.TASK_FILES_BYTES, "bytes")
        return data

    def _filled(self, name: str, template: str) -> bytes:
        self._action_length += action_length(template)
        _check_total(name, self._action_length, defaults.TASK_TEMPLATE_LENGTH, "characters of template actions")
        inserted = 0

        def value_of(kind: str, key: str) -> str:
            nonlocal inserted
            values = self._values[kind]
            if kind in ("secret", "config"):
                key = _file_name(key)
                if key not in values:
                    reason = f"its template refers to the {kind} {key}, which the service does not use"
                    raise TaskFailure(f"{name}: {reason}; add it to the service", types.FAILURE_REASON_DEPENDENCY)
            value = values.get(key, "")
            inserted += len(value)
            if inserted > defaults.TEMPLATE_INSERTED_BYTES:
                reason = f"its template inserts more than {defaults.TEMPLATE_INSERTED_BYTES} bytes"
                raise TaskFailure(f"{name}: {reason}; split it into several files", types.FAILURE_REASON_DEPENDENCY)
            return value

        try:
            return files.fill(template, value_of).encode(errors="surrogateescape")
        except TemplateError as error:
            raise TaskFailure(
                f"{name}: unknown placeholder {error}; this node may need an upgrade",
                types.FAILURE_REASON_DEPENDENCY,
            ) from error


def _variables(task: objects.Task, node: NodeFacts) -> dict[str, str]:
    variables = {}
    for entry in task.spec.container.env:
        name, _, value = expand(entry, task, node).partition("=")
        variables[name] = value
    return variables


def _check_total(name: str, total: int, limit: int, unit: str) -> None:
    if total > limit:
        reason = f"the task's secrets and configs have more than {limit} {unit} in total"
        raise TaskFailure(f"{name}: {reason}; move some of them into the image", types.FAILURE_REASON_DEPENDENCY)


def _file_name(path: str) -> str:
    return PurePosixPath(path).name


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
