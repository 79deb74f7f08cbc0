"""The resolv.conf of tasks."""

import pytest

from orch_agent.task.setup.files import resolv_conf
from orch_proto import objects_pb2 as objects

HOST = "domain old\nsearch corp.example example\nnameserver 10.0.0.1\nnameserver 10.0.0.2\noptions edns0\n"


@pytest.mark.parametrize(
    ("host_network", "dns", "expected"),
    [
        (False, {}, ["search corp.example example", "nameserver 127.0.0.11", "options edns0 ndots:0"]),
        (False, {"search": ["."], "options": ["timeout:2"]}, ["nameserver 127.0.0.11", "options timeout:2 ndots:0"]),
        (False, {"search": ["."], "options": ["rotate ndots:2"]}, ["nameserver 127.0.0.11", "options rotate ndots:2"]),
        (True, {"search": ["."], "nameservers": ["::1"], "options": ["rotate"]}, ["nameserver ::1", "options rotate"]),
        (
            False,
            {"search": ["lab"], "options": ["ndots:1"]},
            ["search lab", "nameserver 127.0.0.11", "options ndots:1"],
        ),
        (False, {"search": ["."], "nameservers": ["9.9.9.9"]}, ["nameserver 127.0.0.11", "options edns0 ndots:0"]),
        (True, {}, HOST.splitlines()),
        (
            True,
            {"nameservers": ["9.9.9.9"]},
            ["search corp.example example", "nameserver 9.9.9.9", "options edns0"],
        ),
        (True, {"search": ["."]}, ["nameserver 10.0.0.1", "nameserver 10.0.0.2", "options edns0"]),
    ],
)
def test_task_uses_the_node_resolver_and_host_search_domains(
    host_network: bool,  # noqa: FBT001
    dns: dict[str, list[str]],
    expected: list[str],
) -> None:
    """Search domains come from the host unless the service sets them. Queries always go to the node's resolver."""
    task = objects.Task()
    task.spec.container.namespaces.network = "host" if host_network else ""
    for key, values in dns.items():
        getattr(task.spec.container.dns, key).extend(values)
    assert resolv_conf(task, HOST).splitlines() == expected


def test_missing_search_domains_are_omitted() -> None:
    """Absent settings produce no empty lines."""
    assert resolv_conf(objects.Task(), "") == "nameserver 127.0.0.11\noptions ndots:0\n"


def test_the_hosts_options_apply_except_ndots() -> None:
    """A node's timeouts reach its tasks, but its ndots would let search domains win over service names."""
    host = "options ndots:5 timeout:1 # fast\noptions attempts:3\n"
    assert resolv_conf(objects.Task(), host).endswith("options timeout:1 attempts:3 ndots:0\n")
