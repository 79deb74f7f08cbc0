"""The `client.secrets` and `client.configs` handles."""

from collections.abc import Mapping
from typing import Any

from orch._objects import Objects, WriteResult
from orch_proto.control_pb2 import CreateRequest, Spec, UpdateRequest
from orch_proto.objects_pb2 import Config, Secret
from orch_proto.specs_pb2 import ConfigSpec, SecretSpec
from orch_proto.types_pb2 import Annotations


class DataObjects[D: Secret | Config](Objects[D]):
    """The base class of `Secrets` and `Configs`, which manage named, immutable data that tasks mount as a file."""

    async def create(
        self, name: str, data: bytes, *, labels: Mapping[str, str] | None = None, templated: bool = False
    ) -> WriteResult[D]:
        """Creates a secret or config. If `templated` is set, the placeholders in `data` are expanded for each task.

        Raises:
            AlreadyExists: the name is taken.
            InvalidArgument: the name is not valid, or the data is too large.
        """
        spec = {"annotations": Annotations(name=name, labels=labels), "data": data, "templated": templated}
        return await self._create(CreateRequest(spec=self._wrap(spec)), name)

    async def update(self, item: D, spec: SecretSpec | ConfigSpec) -> WriteResult[D]:
        """Replaces the labels of a secret or config with the labels in `spec`.

        The data cannot be changed, so the data in `spec` must be empty or the same as before.

        Raises:
            OutOfDate: the object has changed since `item` was read.
        """
        request = UpdateRequest(id=item.id, version_index=item.meta.version_index, spec=self._wrap(spec))
        return await self._update(request, item.spec.annotations.name)

    async def remove(self, reference: str) -> None:
        """Removes a secret or config, or raises `FailedPrecondition` if a service uses it."""
        await self._remove(reference)

    def _wrap(self, spec: Any) -> Spec:
        return Spec(**{self._noun: spec})


class Secrets(DataObjects[Secret]):
    """Manages the cluster's secrets. A secret's data can be written, but never read back."""

    _type = Secret


class Configs(DataObjects[Config]):
    """Manages the cluster's configs, which are non-secret files that tasks can mount."""

    _type = Config
