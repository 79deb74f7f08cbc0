"""A limited user cannot reach another stack through a similar name, a network, a port or a registry login."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from orch_agent.image_jobs.registry_logins import find_login
from orch_manager.admission.quotas import quota_usage
from orch_manager.authorization.scope import StackScope
from orch_model.access.image_scope import ImageScope
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Cluster, Network, Secret, Service, Task
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, PUBLISH_MODE_HOST, TASK_STATE_SHUTDOWN
from orch_rpc.errors import PermissionDenied
from unit.trust.limited_user import LIMITED, apply_request, service, state_with


@pytest.mark.parametrize(
    ("prefix", "stack", "is_covered"),
    [
        ("shop", "shop", True),
        ("shop", "shop-test", True),
        ("shop-", "shop-test", True),
        ("shop", "shopping", False),
        ("team1", "team10", False),
    ],
)
def test_a_prefix_matches_whole_words(prefix: str, stack: str, *, is_covered: bool) -> None:
    """Stacks, their objects, volumes, images and quotas all follow the same rule."""
    state, cluster = state_with((Service, f"{stack}_web", stack)), Cluster(id="cluster")
    create = control.CreateRequest(spec=control.Spec(service=service(f"{prefix}_new")))
    create.spec.service.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=f"{stack}_data")
    for method, request in (
        ("RemoveStack", control.RemoveStackRequest(name=stack)),
        ("Logs", control.LogsRequest(targets=[f"{stack}_web"])),
        ("Create", create),
    ):
        with nullcontext() if is_covered else pytest.raises(PermissionDenied):
            StackScope(state)(replace(LIMITED, team=prefix), f"Control/{method}", request)
    assert (ImageScope(prefix).refusal(f"{stack}_web") is None) == is_covered
    cluster.spec.quotas.add(prefix=prefix)
    state.put(cluster)
    state.all(Service)[0].spec.mode.replicated.replicas = 1
    assert [usage.tasks for usage in quota_usage(state, "")] == [int(is_covered)]


def test_a_network_named_ingress_is_not_public() -> None:
    """Joining an admin's proxy network would expose its services, and an alias would capture their traffic."""
    scope, spec = StackScope(state_with((Network, "ingress", ""))), service()
    spec.task.networks.add(target="ingress", aliases=["bank_web"])
    with pytest.raises(PermissionDenied, match="ingress"):
        scope(LIMITED, "Control/Create", control.CreateRequest(spec=control.Spec(service=spec)))
    with pytest.raises(PermissionDenied, match="ingress"):
        scope(LIMITED, "Control/ApplyStack", apply_request(external_networks=["ingress"]))


@pytest.mark.parametrize(
    ("owners", "is_allowed"), [(["bank_web"], False), (["shop_other"], True), (["bank_web", "shop_web"], True)]
)
def test_a_host_port_of_another_stack_cannot_be_taken(owners: list[str], *, is_allowed: bool) -> None:
    """A waiting task would get the port when its owner restarts. A service keeps a port that it already has."""
    state, spec = state_with(), service()
    spec.endpoint.ports.add(published_port=8443, target_port=443, mode=PUBLISH_MODE_HOST)
    for name in owners:
        owner = Service(id=name, spec=spec)
        owner.spec.annotations.name = name
        state.put(owner)
    with nullcontext() if is_allowed else pytest.raises(PermissionDenied, match="port 8443 is published"):
        StackScope(state)(LIMITED, "Control/ApplyStack", apply_request("shop", spec))


@pytest.mark.parametrize(
    ("owner", "port", "refusal"),
    [
        ("", 22, "port 22 is below 1024"),
        ("", 1024, ""),
        ("shop", 443, ""),
        ("shop", 8099, ""),
        ("shop", 8100, r"not one of the ports for shop\* \(443,8000-8099\)"),
        ("shop", 0, ""),
        ("bank", 443, "below 1024"),
        ("bank", 8000, "reserved for other stacks"),
        ("bank", 8100, ""),
    ],
)
def test_a_limited_user_publishes_only_ports_in_range(owner: str, port: int, refusal: str) -> None:
    """The range is the unprivileged ports, or the list in the prefix's quota, which other prefixes cannot use."""
    state, spec, cluster = state_with(), service(), Cluster(id="cluster")
    if owner:
        cluster.spec.quotas.add(prefix=owner, ports=[{"first": 443, "last": 443}, {"first": 8000, "last": 8099}])
    state.put(cluster)
    spec.endpoint.ports.add(published_port=port, target_port=80)
    for method, request in (
        ("Control/ApplyStack", apply_request("shop", spec)),
        ("Control/Create", control.CreateRequest(spec={"service": spec})),
    ):
        with pytest.raises(PermissionDenied, match=refusal) if refusal else nullcontext():
            StackScope(state)(LIMITED, method, request)


def test_a_login_without_a_stack_does_not_replace_the_cluster_login() -> None:
    """A limited user can store one with a service, and a node must not pull other stacks' images with it."""
    secrets = [Secret(), Secret()]
    for index, name in enumerate(("login.docker.io", "shop_login.docker.io")):
        secret = secrets[index]
        secret.meta.version_index, secret.spec.annotations.name, secret.spec.registry = index, name, "docker.io"
        secret.spec.data = RegistryLogin(username=name).SerializeToString()
    assert find_login("bank/web", "bank", secrets) == RegistryLogin(username="login.docker.io")


def test_a_limited_user_cannot_use_up_the_published_ports() -> None:
    """The nodes' port tables and the dynamic range serve all stacks. Ports count across the user's services."""
    state, full, extra = state_with(), service(), service("shop_extra")
    for number in range(defaults.TEAM_PORTS):
        full.endpoint.ports.add(target_port=number + 1)
    state.put(Service(id="web", spec=full))
    StackScope(state)(LIMITED, "Control/ApplyStack", apply_request("shop", full))
    extra.endpoint.ports.add(target_port=80)
    with pytest.raises(PermissionDenied, match="publish fewer"):
        StackScope(state)(LIMITED, "Control/ApplyStack", apply_request("shop", extra))


def test_stopping_task_keeps_its_protection() -> None:
    """Scaling a privileged service down does not open its task to a limited user during the grace period."""
    state, task = state_with(), Task(id="task", service_name="shop_web", desired_state=TASK_STATE_SHUTDOWN)
    task.spec.container.privileges.privileged = True
    state.put(task)
    with pytest.raises(PermissionDenied, match="privileged"):
        StackScope(state)(LIMITED, "Control/Exec", control.ExecRequest(start={"target": "task"}))
