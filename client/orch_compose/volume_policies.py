"""Parses a volume's policies, such as ``backup``, from its ``x-orch`` keys or their equivalent labels."""

from orch_compose.syntax.view import MappingView
from orch_model.volumes.policies import OFF, POLICIES, Policy, policy_problems
from orch_proto.specs_pb2 import VolumeSpec


def read_policies(volume: MappingView, spec: VolumeSpec) -> None:
    """Adds a volume's ``x-orch`` policies, such as ``backup``, to `spec`, and reports invalid ones.

    `spec` must already have the standard Compose attributes. If a policy's key is missing, its equivalent label applies
    instead. The policy labels are removed from the spec in either case.
    """
    for policy in POLICIES:
        _read_policy(volume, spec, policy)
    extension = volume.view("x-orch")
    for policy, key, problem in policy_problems(spec):
        if extension.view(policy.name).has(key):
            extension.view(policy.name).error(key, problem)
        elif extension.has(policy.name):
            extension.error(policy.name, problem)
        else:
            volume.error("labels", f"{policy.label} is not valid", problem)


def _read_policy(volume: MappingView, spec: VolumeSpec, policy: Policy) -> None:
    extension = volume.view("x-orch")
    # Use `get`, because protobuf's `pop` returns "" for a missing key.
    label = spec.annotations.labels.get(policy.label)
    spec.annotations.labels.pop(policy.label, None)
    scalar = extension.scalar(policy.name)
    if scalar is not None and isinstance(scalar.value, bool):
        extension.error(policy.name, f"expected {policy.expected}", f'write {policy.example} or "{OFF}"')
    elif extension.has(policy.name):
        if scalar is None or scalar.text != OFF:
            policy.set(spec, policy.syntax.read(extension, policy.name))
    elif label is not None:
        try:
            policy.set(spec, policy.syntax.parse(label))
        except ValueError as error:
            volume.error("labels", f"{policy.label} is not valid", str(error))
