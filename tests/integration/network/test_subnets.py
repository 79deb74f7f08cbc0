"""Networks that grow, and the routes that a node reports."""

import asyncio

from msgspec.structs import replace

from orch_agent.host.routes import host_routes, watch_routes
from orch_network.protocol import Task, TaskAddress
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import BACK, FRONT, call_echo, service, task, tool
from support.process_state import in_network_namespace


def test_running_tasks_reach_an_added_subnet(lab: Lab, net: NetworkClient) -> None:
    """Old and new tasks can communicate immediately, even if the default route is on another network."""
    net.network_set(FRONT)
    net.network_set(BACK)
    old = net.attach(Task("old", (TaskAddress(BACK.id, "10.0.2.5"), TaskAddress(FRONT.id, "10.0.1.5")), BACK.id))
    net.network_set(replace(FRONT, extra_subnets=("10.0.4.0/23",)))
    new = net.attach(task("new", "10.0.5.9"))
    net.service_patch(FRONT.id, service("web", "10.0.4.1", ("new", "10.0.5.9")))
    for path, name in ((old, "old"), (new, "new"), (lab.client_path, "outside")):
        lab.serve(path, name, 80)
    assert call_echo(old, "10.0.4.1", 80) == {"name": "new", "client": "10.0.1.5"}
    assert call_echo(new, "10.0.1.5", 80) == {"name": "old", "client": "10.0.5.9"}
    assert call_echo(new, "10.0.4.1", 80)["name"] == "new"
    assert call_echo(new, lab.CLIENT_ADDRESS, 80) == {"name": "outside", "client": lab.NODE_ADDRESS}
    lab.kill()
    lab.start()
    with lab.connect() as restarted:
        assert not restarted.reconcile()
    assert call_echo(old, "10.0.4.1", 80)["name"] == "new"


def test_a_node_reports_new_routes_of_all_tables(lab: Lab, net: NetworkClient) -> None:
    """Routes of both families are noticed when they appear. Default routes and orch's own links are left out."""
    net.network_set(replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1"))

    async def scenario() -> None:
        changed = asyncio.Event()
        watcher = asyncio.create_task(watch_routes(changed.set))
        await asyncio.sleep(0)
        tool(lab.node_path, "ip", "route", "add", "0.0.0.0/1", "dev", "out0")
        for route, table in (("10.8.0.0/16", "52"), ("fd12::/48", "main")):
            changed.clear()
            tool(lab.node_path, "ip", "route", "add", route, "dev", "out0", "table", table)
            await asyncio.wait_for(changed.wait(), 20)
        watcher.cancel()

    in_network_namespace(lab.node_path, asyncio.run, scenario())
    assert in_network_namespace(lab.node_path, host_routes) == ["10.8.0.0/16", "192.0.2.0/24", "fd12::/48"]
