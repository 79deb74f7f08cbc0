"""The ports that a service cannot publish, because orch or another service has them."""

import pytest

from orch_manager.admission.ports import PortCheck
from orch_manager.state import task_states
from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, ServiceSpec
from orch_proto.types_pb2 import PUBLISH_MODE_INGRESS, EndpointSpec, PortConfig
from orch_rpc.errors import FailedPrecondition


def test_a_web_ui_that_is_off_reserves_no_port() -> None:
    """A container can start with a random port, although that has the number 0 like the web UI's."""
    state = State()
    state.put(Node(id="m", role=NODE_ROLE_MANAGER, manager={"address": "192.0.2.1:4000"}))
    spec = ServiceSpec(task={"standalone": {}}, standalone_state=task_states.RUNNING)
    spec.endpoint.ports.add(target_port=80)
    PortCheck(state).check(spec, None, "cannot start")
    spec.endpoint.ports.add(target_port=80, published_port=4000)
    with pytest.raises(FailedPrecondition, match="4000/tcp is reserved for the managers"):
        PortCheck(state).check(spec, None, "cannot start")


@pytest.mark.parametrize(("stack", "can_take_over"), [("shop", True), ("blog", False)])
def test_a_renamed_service_is_told_to_prune(stack: str, *, can_take_over: bool) -> None:
    """Removing the old service first would close the port, so the error advises --prune where that works."""
    state = State()
    state.put(Stack(id="s", annotations={"name": "shop"}))
    endpoint = EndpointSpec(ports=[PortConfig(target_port=80, published_port=8080, mode=PUBLISH_MODE_INGRESS)])
    old = ServiceSpec(annotations={"name": "shop_old"}, endpoint=endpoint)
    state.put(Service(id="old", stack_id="s", spec=old, endpoint={"ports": endpoint.ports}))
    new = ServiceSpec(annotations={"name": f"{stack}_new"}, endpoint=endpoint)
    with pytest.raises(FailedPrecondition, match="published by service shop_old") as refusal:
        PortCheck(state, stack, [new]).check(new, None, "cannot deploy")
    assert ("--prune" in str(refusal.value)) == can_take_over
    if can_take_over:
        PortCheck(state, stack, [new], {"shop_old"}).check(new, None, "cannot deploy")
