"""A user who may deploy one stack cannot harm the managers or other stacks."""

import pytest

from orch_manager.admission import validation
from orch_manager.authorization.scope import TeamScope
from orch_manager.dispatcher.endpoints import rows_of
from orch_manager.store.tables import State
from orch_model.request_limits.check import violations
from orch_model.templates.placeholders import fill_in
from orch_proto.control_pb2 import UpdateRequest
from orch_proto.objects_pb2 import Node, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, OBJECT_KIND_VOLUME, TASK_STATE_RUNNING
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import PermissionDenied


def test_a_volume_cannot_be_renamed_out_of_its_team() -> None:
    """Another stack's external volume of that name would inherit tmpfs and lose its data."""
    state, volume = State(), Volume(id="v1", team="team")
    volume.spec.annotations.name = "team_data"
    state.put(volume)
    caller = Caller(CallerKind.USER, team="team")
    request = UpdateRequest(kind=OBJECT_KIND_VOLUME, id="v1")
    request.spec.volume.driver_options.update(type="tmpfs", device="tmpfs")
    request.spec.volume.annotations.name = "team_data"
    TeamScope(state)(caller, "Control/Update", request)
    request.spec.volume.annotations.name = "bank_data"
    with pytest.raises(PermissionDenied, match="bank_data"):
        TeamScope(state)(caller, "Control/Update", request)


@pytest.mark.parametrize("field", ["hostname", "env", "source", "target", "options"])
def test_template_bombs_are_refused(field: str) -> None:
    """A specification of 700 kB must not expand to 5 GB in the leader or an agent."""
    spec, bomb = ServiceSpec(), "{{.Service.Labels.a}}" * 10_000
    spec.annotations.labels["a"] = "x" * 500_000
    container = spec.task.container
    if field == "env":
        container.env.append(f"A={bomb}")
    elif field == "options":
        container.mounts.add().volume.driver.options["o"] = bomb
    else:
        setattr(container if field == "hostname" else container.mounts.add(), field, bomb)
    assert any("templates may insert" in problem for problem in validation.service(spec))


def test_the_placeholders_of_a_service_are_limited_in_total() -> None:
    """The scheduler and the agent render them for each task, which would take seconds for a MiB of them."""
    spec = ServiceSpec()
    spec.task.container.env.append("FOR_THE_PROGRAM=" + "{{.Level}}" * 1000)
    assert not any("its placeholders" in problem for problem in validation.service(spec))
    for number in range(10):
        source = f"v{number}{{{{.Task.Slot}}}}" + '{{""}}' * 100
        spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=source, target=f"/{number}")
    assert any("its placeholders" in problem for problem in validation.service(spec))


def test_templates_do_not_depend_on_the_call_stack() -> None:
    """The policy check and the mount expand a template separately, and must get the same text."""

    def at_depth(depth: int, text: str) -> str:
        return at_depth(depth - 1, text) if depth else fill_in(text, "x")

    for nesting in range(0, 1500, 50):
        text = "{{" + "(" * nesting + ".Node.ID" + ")" * nesting + "}}"
        assert at_depth(0, text) == at_depth(200, text)


def test_a_huge_host_name_is_not_sent_to_other_nodes() -> None:
    """A few such endpoints would exceed the message that carries the assignments of every stack."""
    task = Task(service_labels={"a": "x" * 10_000})
    task.spec.container.hostname = "{{.Service.Labels.a}}" * 200
    task.networks.add(network_id="n", addresses=["10.0.0.2/24"])
    task.node_id, task.status.state, state = "a", TASK_STATE_RUNNING, State()
    state.put(Node(id="a"))
    assert 0 < len(rows_of(state, task, "", is_routed=False)["n"].endpoint) < 1000


def test_a_huge_hostname_template_is_refused() -> None:
    """The leader expands the template once per node and per task, even if the result is short."""
    spec = ServiceSpec()
    spec.task.container.hostname = "{{if .Node.ID}}{{end}}" * 1000 + "web"
    assert [violation.key for violation in violations(spec)] == ["hostname"]


def test_a_port_cannot_be_published_on_an_address_with_a_zone() -> None:
    """The network process would refuse the node's whole list of ports, and so keep ports that were removed."""
    spec = ServiceSpec()
    spec.endpoint.ports.add(target_port=80, published_port=8080, host_ip="fe80::1%eth0")
    assert any("neither an address" in problem for problem in validation.service(spec))
