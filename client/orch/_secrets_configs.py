"""The handles for secrets and configs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from orch._objects import Objects, WriteResult
from orch_proto.control_pb2 import CreateRequest, Spec, UpdateRequest
from orch_proto.objects_pb2 import Config, Secret
from orch_proto.specs_pb2 import ConfigSpec, SecretSpec
from orch_proto.types_pb2 import Annotations

D = TypeVar("D", bound=Secret | Config)


class DataObjects(Objects[D]):
    """What secrets and configs have in common: named data that never changes, and that tasks mount as a file."""

    async def create(
        self, name: str, data: bytes, *, labels: Mapping[str, str] | None = None, templated: bool = False
    ) -> WriteResult[D]:
        """Stores data under a name. If `templated` is set, its placeholders are expanded for each task.

        Raises:
            AlreadyExists: the name is taken.
            InvalidArgument: the name is not valid, or the data is too large.
        """
        spec = {"annotations": Annotations(name=name, labels=labels), "data": data, "templated": templated}
        return await self._create(CreateRequest(spec=self._wrap(spec)), name)

    async def update(self, item: D, spec: SecretSpec | ConfigSpec) -> WriteResult[D]:
        """Replaces the labels with those in `spec`. Its data must be empty or unchanged.

        Raises:
            OutOfDate: the object has changed since `item` was read.
        """
        request = UpdateRequest(id=item.id, version_index=item.meta.version_index, spec=self._wrap(spec))
        return await self._update(request, item.spec.annotations.name)

    async def remove(self, reference: str) -> None:
        """Removes an object. Raises `FailedPrecondition` if a service uses it."""
        await self._remove(reference)

    def _wrap(self, spec: Any) -> Spec:
        return Spec(**{self._noun: spec})


class Secrets(DataObjects[Secret]):
    """Secrets. Their data can be written but never read."""

    _type = Secret


class Configs(DataObjects[Config]):
    """Configs: files for tasks that are not secret."""

    _type = Config
