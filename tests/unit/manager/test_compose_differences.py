"""A plan names a difference from Docker Compose only for the services that have it."""

import pytest

from orch_manager.stacks.compose_differences import note_cluster_differences
from orch_proto.control_pb2 import ObjectChange
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from support.compose.loading import load


def differences(keys: str, nodes: int = 2) -> str:
    stack = load(
        f"services: {{web: {{image: x, {keys}}}}}", "configs: {motd: {content: hi}}\nnetworks: {a: , b: }"
    ).spec
    change = ObjectChange(kind=OBJECT_KIND_SERVICE, name="shop_web")
    note_cluster_differences([change], stack, nodes)
    return " ".join(change.compose_differences)


@pytest.mark.parametrize(
    ("words", "with_it", "without_it"),
    [
        ("files outside volumes", "", "read_only: true"),
        ("mode 0444", "configs: [motd]", "configs: [{source: motd, mode: 0400}]"),
        ("tasks.shop_web", "scale: 2", "scale: 1"),
        ("virtual IP", "scale: 2", "deploy: {replicas: 2, endpoint_mode: dnsrr}"),
        ("on each network", "networks: [a, b]", "networks: [a]"),
        ("client's address", "ports: ['80:80']", "ports: [{target: 80, published: 80, mode: host}]"),
        ("client's address", "ports: ['80:80']", "ports: ['127.0.0.1:80:80']"),
        ("client's address", "ports: ['80:80']", "ports: ['80:80'], deploy: {mode: global}"),
        ("Use 2.web", "environment: {PEER: 'http://shop-web-2:80'}", "environment: {PEER: workshop-web-2}"),
        ("does not resolve", "command: ping shop-web-1", "command: ping shop-web-1, container_name: shop-web-1"),
    ],
)
def test_a_difference_is_named_only_where_it_applies(words: str, with_it: str, without_it: str) -> None:
    assert words in differences(with_it)
    assert words not in differences(without_it)


def test_a_single_node_keeps_the_clients_address() -> None:
    assert "client's address" not in differences("ports: ['80:80']", nodes=1)
