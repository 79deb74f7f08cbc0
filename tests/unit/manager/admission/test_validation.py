"""Invalid specs are rejected before anything changes, with every problem listed."""

from typing import Any

import pytest

from orch_manager.admission import validation
from orch_proto.specs_pb2 import StackSpec


def stack() -> StackSpec:
    spec = StackSpec(name="shop")
    web = spec.services.add()
    web.annotations.name = "shop_web"
    web.task.container.image = "web:1"
    return spec


def test_a_sound_stack_has_no_problems() -> None:
    """The smallest stack is valid."""
    assert list(validation.stack(stack())) == []


def _port(web: Any, **fields: Any) -> None:
    web.endpoint.ports.add(target_port=80, **fields)


def _pad(web: Any) -> None:
    web.task.container.env.append("A=" + "a" * 1_000_000)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda web: web.task.container.ClearField("image"), "an image is required"),
        (lambda web: setattr(web.annotations, "name", "-x"), "is not a valid service name"),
        (lambda web: setattr(web.annotations, "name", "web\n"), "is not a valid service name"),
        (lambda web: web.task.placement.constraints.append("zone == a"), "unknown key 'zone'"),
        (lambda web: web.task.placement.preferences.add(spread_descriptor="node.zone"), "is not valid: spread over"),
        (lambda web: web.task.container.mounts.add(type=1, source="x", target="data"), "must be absolute"),
        (lambda web: [web.task.container.mounts.add(type=3, target=t) for t in ("/d", "/d/")], "have the target /d"),
        (lambda web: [_port(web, published_port=80) for _ in range(2)], "port 80 is published twice"),
        (lambda web: setattr(web.endpoint, "mode", 2) or _port(web, published_port=80), "dnsrr cannot publish"),
        (lambda web: setattr(web.endpoint, "proxy_protocol", 2), "requires a published TCP port"),
        (lambda web: setattr(web.endpoint, "proxy_protocol", 1) or _port(web, mode=2), "port 80 in mode host keeps"),
        (lambda web: web.task.container.healthcheck.test.append("curl"), "healthcheck test starts with 'curl'"),
        (lambda web: web.task.networks.add(target="a") and web.task.networks.add(target="a"), "attached twice"),
        (lambda web: web.depends_on.add(service="shop_db"), "which is not in the stack"),
        (lambda web: web.depends_on.add(service="shop_web"), "dependency cycle: shop_web -> shop_web"),
        (lambda web: web.task.log_driver.options.update({"max-size": "10x"}), "max-size '10x' is not valid"),
        (lambda web: web.task.log_driver.options.update({"max-size": "0"}), "max-size '0' is not valid"),
        (lambda web: web.task.log_driver.options.update({"max-file": "few"}), "max-file 'few' is not valid"),
        (lambda web: web.task.log_driver.options.update({"max-file": "0"}), "max-file '0' is not valid"),
        (lambda web: setattr(web.task.log_driver, "name", "gelf"), "log driver gelf is unknown"),
        (lambda web: setattr(web.task.container, "stop_signal", "SIGFOO"), "stop signal 'SIGFOO' is unknown"),
        (lambda web: setattr(web.task.container, "stop_signal", "RTMIN+99"), "stop signal 'RTMIN+99' is unknown"),
        (lambda web: setattr(web.task.container, "user", "a:b:c"), "is not a valid user"),
        (lambda web: web.task.container.groups.append("4294967295"), "group ID 4294967295 is too large"),
        (lambda web: web.task.container.devices.add(host_path="/dev/.."), "/ is not a valid device"),
        (lambda web: setattr(web.mode.replicated, "replicas", 300) or _pad(web), "the limit is 256 MiB"),
        (lambda web: web.task.container.cap_drop.append("CAP_FLY"), "capability CAP_FLY does not exist"),
        (lambda web: web.task.container.ulimits.add(name="files"), "ulimit 'files' does not exist"),
        (lambda web: web.task.container.ulimits.add(name="nofile", soft=2, hard=1), "soft limit is above"),
        (lambda web: web.task.container.sysctls.update({"vm.swappiness": "1"}), "is not namespaced"),
        (lambda web: web.task.container.device_cgroup_rules.append("c 1"), "is not a valid device rule"),
        (lambda web: web.task.container.dns.nameservers.append("ns1"), "'ns1' is not a valid IP address"),
        (lambda web: web.task.container.secrets.add(file={"uid": "www"}), "uid 'www' of a secret or config"),
        (lambda web: web.task.container.mounts.add(bind={"propagation": "rw"}), "not a valid propagation"),
        (lambda web: web.task.container.mounts.add(tmpfs={"options": ["size=big"]}), "size=big is not valid"),
    ],
)
def test_each_mistake_is_named(change: Any, problem: str) -> None:
    """Each message identifies the mistake."""
    spec = stack()
    change(spec.services[0])
    assert any(problem in item for item in validation.stack(spec)), list(validation.stack(spec))


def test_an_auxiliary_address_cannot_be_empty() -> None:
    """The allocator could not reserve it."""
    spec = stack()
    network = spec.networks.add()
    network.annotations.name = "shop_net"
    network.ipam.pools.add(subnet="10.9.0.0/24", auxiliary_addresses={"router": ""})
    assert list(validation.stack(spec)) == ["network shop_net: '' is not an address in 10.9.0.0/24"]


def test_all_problems_are_reported_together() -> None:
    """A stack with three mistakes yields all three problems."""
    spec = stack()
    spec.name = "Shop!"
    spec.services[0].task.container.ClearField("image")
    spec.secrets.add().annotations.name = "shop_key"
    assert len(list(validation.stack(spec))) == 3
