"""Requests for GPUs and other CDI devices in stack files."""

import pytest

from orch_model.access.permissions import allows_privilege
from orch_model.access.privileges import all_privileges, required_by_container
from orch_proto.specs_pb2 import Team
from orch_proto.types_pb2 import DeviceRequest
from support.compose.loading import container, service_problems

NVIDIA = "nvidia.com/gpu"


def reserving(entry: str) -> str:
    return f"deploy: {{resources: {{reservations: {{devices: [{entry}]}}}}}}"


@pytest.mark.parametrize(
    ("text", "expected", "privilege"),
    [
        ("gpus: all", DeviceRequest(names=["all"]), "gpus"),
        ("gpus: [{count: 2}]", DeviceRequest(count=2), "gpus"),
        (reserving("{capabilities: [gpu]}"), DeviceRequest(names=["all"]), "gpus"),
        (reserving("{driver: nvidia, count: all}"), DeviceRequest(kind=NVIDIA, names=["all"]), "gpus"),
        (reserving("{driver: nvidia, device_ids: [0, '3']}"), DeviceRequest(kind=NVIDIA, names=["0", "3"]), "gpus"),
        (
            reserving(f"{{driver: cdi, device_ids: ['{NVIDIA}=0:1']}}"),
            DeviceRequest(kind=NVIDIA, names=["0:1"]),
            "gpus",
        ),
        ("gpus: [{driver: a.com/tpu, count: 1}]", DeviceRequest(kind="a.com/tpu", count=1), "cdi:a.com/tpu"),
        ("devices: [a.com/tpu=x]", DeviceRequest(kind="a.com/tpu", names=["x"]), "cdi:a.com/tpu"),
    ],
)
def test_each_form_becomes_a_request(text: str, expected: DeviceRequest, privilege: str) -> None:
    """It needs a privilege."""
    spec = container(text)
    assert (list(spec.device_requests), list(spec.devices)) == ([expected], [])
    assert required_by_container(spec) == (privilege,)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("gpus: some", "some"),
        ("gpus: [{count: 1, device_ids: ['0']}]", "cannot be combined"),
        ("gpus: [{device_ids: ['a b']}]", "not a valid device ID"),
        ("gpus: [{driver: intel}]", "is unknown"),
        (reserving("{capabilities: [tpu]}"), "is unknown"),
        (reserving("{driver: cdi, device_ids: ['0']}"), "vendor.com/class=name"),
        ("pre_start: [{command: x}]", "as a job"),
    ],
)
def test_wrong_values_are_refused_with_their_line(text: str, reason: str) -> None:
    """The message names the file, the line and what is wrong."""
    (found,) = service_problems(text)
    assert found.startswith("a.yml:4: services.web.")
    assert reason in found


def test_a_privilege_lifts_only_its_own_restriction() -> None:
    """A team that may use GPUs is still refused other devices."""
    required = all_privileges(container("devices: [nvidia.com/gpu=0, a.com/tpu=0]"))
    assert [each for each in required if not allows_privilege(Team(privileges=["gpus"]), each)] == ["cdi:a.com/tpu"]
