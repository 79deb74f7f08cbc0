"""Validates and sanitises the description that a node reports about itself.

The limits matter because the leader copies parts of a description into tasks, including the tasks of other nodes.
"""

import ipaddress
from collections.abc import Sequence
from typing import Final

from orch_manager.store.schema import canonical_address
from orch_model.devices import is_qualified
from orch_proto import defaults
from orch_proto.objects_pb2 import NodeDescription
from orch_rpc.errors import FailedPrecondition

_KEY_BYTES: Final = 32
#: The most device nodes that a node may report, since the scheduler compares them for each task. A device node counts
#: once for each CDI device name that includes it.
_HARDWARE_ENTRIES: Final = 16 * defaults.NODE_DEVICES


def accepted_description(node_id: str, reported: NodeDescription) -> NodeDescription:
    """Returns a sanitised copy of a node's reported description, for the store.

    Problem texts are truncated and made printable. Engine labels, invalid devices and an invalid data-path address or
    key are dropped.

    Raises:
        FailedPrecondition: the description, or a name in it, is too long.
    """
    what, limit = f"cannot attach node {node_id}", defaults.NODE_TEXT_LENGTH
    if reported.ByteSize() > defaults.SPEC_BYTES:
        reason = f"its description exceeds the limit of {defaults.SPEC_BYTES} bytes"
        raise FailedPrecondition(what, reason, "give it fewer labels and generic resources")
    if any(len(name) > limit for name in (reported.hostname, reported.platform.os, reported.platform.architecture)):
        reason = f"its host name or platform is longer than {limit} characters"
        raise FailedPrecondition(what, reason, "give orchd a shorter --hostname")
    accepted = NodeDescription()
    accepted.CopyFrom(reported)
    # orchd has no engine labels, so a node that reports any must be trying to attract constrained services.
    if accepted.engine.labels:
        accepted.engine.labels.clear()
    # The key and the address go into the table of peers. Other nodes apply that table as a whole, so it must have no
    # invalid entry.
    if len(accepted.data_path_key) != _KEY_BYTES:
        accepted.ClearField("data_path_key")
    parsed = ipaddress.ip_address(canonical_address(accepted.data_path_address) or "::1")
    if not accepted.data_path_address.isprintable() or parsed.is_multicast or parsed.is_unspecified:
        accepted.ClearField("data_path_address")
    accepted.problems[:] = _printable(reported.problems)
    accepted.device_problems[:] = _printable(reported.device_problems)
    accepted.btrfs_problem, accepted.pool_failure = _printable([reported.btrfs_problem, reported.pool_failure])
    (accepted.disk_failure,) = _printable([reported.disk_failure])
    for finding in accepted.host_findings:
        finding.subject, finding.why, finding.advice = _printable([finding.subject, finding.why, finding.advice])
    for pressure in accepted.resource_pressures:
        (pressure.capacity.path,) = _printable([pressure.capacity.path])
        for consumer in pressure.consumers:
            (consumer.name,) = _printable([consumer.name])
    del accepted.devices[:]
    if sum(len(device.hardware) for device in reported.devices) > _HARDWARE_ENTRIES:
        accepted.device_problems.insert(0, "its CDI specifications have too many device nodes")
    else:
        accepted.devices.extend(device for device in reported.devices if is_qualified(device.name))
    return accepted


def _printable(problems: Sequence[str]) -> list[str]:
    return [
        "".join(character if character.isprintable() else "?" for character in problem[: defaults.NODE_TEXT_LENGTH])
        for problem in problems[: defaults.NODE_PROBLEMS]
    ]
