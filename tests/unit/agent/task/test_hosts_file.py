"""The /etc/hosts file of a task."""

import pytest

from orch_agent.task.setup.files import hosts_file, own_addresses
from orch_model.templates.placeholders import NodeFacts, container_id, task_hostname
from orch_proto import objects_pb2 as objects

NODE = NodeFacts("id", "machine", "linux", "x86_64")
HOST = "127.0.0.1 localhost\n10.1.2.3 machine printer # of the house\n"


def task(network: str = "", own_name: str = "") -> objects.Task:
    created = objects.Task(id="0123456789abcdef")
    created.spec.container.namespaces.network = network
    created.spec.container.hostname = own_name
    created.spec.container.hosts.add(hostname="extra", address="host-gateway")
    return created


def test_host_networking_uses_the_hosts_names() -> None:
    """A task with host networking, such as a metrics exporter, gets the node's hostname and hosts entries."""
    on_host = task("host")
    assert task_hostname(on_host, NODE) == "machine"
    assert hosts_file(on_host, "machine", "10.1.2.3", HOST) == f"{HOST}10.1.2.3\textra\n"
    assert "127.0.1.1\tother\n" in hosts_file(on_host, "other", "10.1.2.3", HOST)
    assert task_hostname(task("host", "chosen"), NODE) == "chosen"


def test_other_tasks_get_their_own_entries() -> None:
    """A task on a network resolves its own name to its addresses and gets none of the node's entries."""
    own = task()
    own.networks.add(addresses=["10.0.1.5/24", "fd00::5/64"])
    assert task_hostname(own, NODE) == container_id(own)[:12]
    text = hosts_file(own, "0123456789ab", "10.1.2.3", HOST, addresses=own_addresses(own, {}))
    assert text.endswith("10.0.1.5\t0123456789ab\n")
    assert "printer" not in text
    assert "::1\tlocalhost" in text


def test_the_full_name_comes_first() -> None:
    """`hostname -f` prints the first name of the line, with or without a network."""
    own = task()
    own.spec.container.domainname = "example.test"
    assert hosts_file(own, "mail", "10.1.2.3").endswith("127.0.1.1\tmail.example.test mail\n")
    own.networks.add(addresses=["10.0.1.5/24"])
    assert hosts_file(own, "mail", "10.1.2.3", addresses=["10.0.1.5"]).endswith("10.0.1.5\tmail.example.test mail\n")
    assert hosts_file(task(), "mail.example.test", "10.1.2.3").endswith("\tmail.example.test mail\n")


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        ("overlay overlay", "10.0.0.5 10.0.1.5"),
        ("internal overlay", "10.0.1.5 10.0.0.5"),
        ("overlay internal,encrypted", "10.0.1.5 10.0.0.5"),
        ("macvlan bridge internal", "10.0.2.5 10.0.0.5 10.0.1.5"),
        ("bridge,standalone encrypted", "10.0.0.5 10.0.1.5"),
        ("overlay,ports encrypted", "10.0.0.5 10.0.1.5"),
        ("overlay,ports,routes encrypted", "10.0.1.5 10.0.0.5"),
        ("macvlan", "10.0.0.5"),
        ("overlay ipv6", "10.0.0.5"),
        ("internal ipv6", "fd00:1::5 fd00:0::5"),
    ],
)
def test_the_primary_network_comes_first(kinds: str, expected: str) -> None:
    """No resolver can put another address before the one that gets the traffic."""
    own, networks = task(), {}
    for number, kind in enumerate(kinds.split()):
        network = networks[str(number)] = objects.Network(id=str(number))
        network.spec.internal, network.spec.encrypted = "internal" in kind, "encrypted" in kind
        network.spec.driver = next((each for each in ("bridge", "macvlan") if each in kind), "overlay")
        ipv4 = [] if kind == "ipv6" else [f"10.0.{number}.5/24"]
        own.networks.add(network_id=network.id, addresses=[f"fd00:{number}::5/64", *ipv4])
    if "standalone" in kinds:
        own.spec.standalone.SetInParent()
    if "ports" in kinds:
        own.endpoint.spec.ports.add(target_port=80)
    if "routes" in kinds:
        own.endpoint.spec.routes.add(host="shop.test", port=80)
    assert own_addresses(own, networks) == expected.split()
