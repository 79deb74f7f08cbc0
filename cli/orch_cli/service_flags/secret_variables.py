"""Handles ``--secret NAME,type=env,target=VARIABLE``, which passes a secret as an environment variable.

Docker's format has no field for this, so these values are applied directly to the spec.
"""

from collections.abc import Iterable

from orch_cli.errors import EXIT_UNKNOWN_FLAG, UsageError
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import SecretVariable


def add_variables(container: ContainerSpec, texts: Iterable[str]) -> list[str]:
    """Adds the ``--secret`` values that have ``type=env`` to a container's secret environment variables.

    An existing variable with the same name is replaced. Returns the other values, which are secrets to mount as files.
    """
    files = []
    for text in texts:
        if new := _parse(text):
            new.variable = new.variable or new.secret_name
            _store(container, [*(item for item in container.secret_env if item.variable != new.variable), new])
        else:
            files.append(text)
    return files


def remove_variables(container: ContainerSpec, texts: Iterable[str]) -> list[str]:
    """Removes a container's secret environment variables that the ``--secret-rm`` values select.

    Returns the values that must still be applied to the secrets that are mounted as files.
    """
    left = []
    for text in texts:
        named = _parse(text) or SecretVariable(secret_name=text)
        kept = [item for item in container.secret_env if not _selects(named, item)]
        selects_nothing = len(kept) == len(container.secret_env)
        is_bare_name = named.secret_name == text
        if selects_nothing and not is_bare_name:
            raise UsageError(f"cannot remove {text}", "the service has no such variable", "see `orch service inspect`")
        is_file = any(text in (item.secret_name, item.secret_id) for item in container.secrets)
        # A bare name also removes the secret's files. That later step also warns about a name that selects nothing.
        if is_file or selects_nothing:
            left.append(text)
        _store(container, kept)
    return left


def _selects(named: SecretVariable, item: SecretVariable) -> bool:
    return named.secret_name in (item.secret_name, item.secret_id) and named.variable in ("", item.variable)


def _store(container: ContainerSpec, items: list[SecretVariable]) -> None:
    container.ClearField("secret_env")
    container.secret_env.extend(sorted(items, key=lambda item: item.variable))


def _parse(text: str) -> SecretVariable | None:
    """Parses a ``--secret`` value with ``type=env``, or returns None if the secret is to be mounted as a file.

    As in Podman, the first field is the secret's name, and needs no ``source=``.
    """
    fields = {}
    for field in text.split(","):
        key, _, value = field.rpartition("=")
        fields[key or "source"] = value
    if fields.pop("type", "") != "env":
        return None
    item = SecretVariable(
        secret_name=fields.pop("source", "") or fields.pop("src", ""), variable=fields.pop("target", "")
    )
    if fields or not item.secret_name:
        advice = "write NAME,type=env,target=VARIABLE"
        raise UsageError(
            f"invalid secret {text!r}", "a variable has a source and a target", advice, status=EXIT_UNKNOWN_FLAG
        )
    return item
