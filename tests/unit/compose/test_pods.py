"""``network_mode: service:NAME`` in a stack file."""

import pytest

from orch import edit_stack
from orch_manager.admission import validation
from orch_model.services.pods import sidecar_target
from support.compose.loading import as_stored, indent, load, problems


def pod(app: str = "", vpn: str = "") -> str:
    return (
        f"services:\n  app:\n    image: a\n    network_mode: service:vpn\n{indent(app)}"
        f"  vpn:\n    image: v\n{indent(vpn)}"
    )


@pytest.mark.parametrize("deploy", ["{replicas: 3}", "{mode: global}"])
def test_a_sidecar_takes_the_mode_and_the_network_of_its_target(deploy: str) -> None:
    """It has no network of its own, and its name leads to the target."""
    loaded = load(pod("depends_on: [vpn]", f"deploy: {deploy}"))
    app, vpn = loaded.spec.services
    assert (sidecar_target(app.task), app.mode, loaded.warnings) == ("shop_vpn", vpn.mode, ())
    assert not app.task.networks
    assert not app.depends_on
    assert list(vpn.task.networks[0].aliases) == ["vpn", "app"]
    assert not list(validation.stack(loaded.spec))


def test_an_edit_scales_a_pod_in_one_place() -> None:
    """The sidecar does not keep the replica count that it runs with."""
    stored = as_stored(load(pod("", "deploy: {replicas: 3}")))
    edited = edit_stack(stored, files={"a.yml": pod("", "deploy: {replicas: 4}")})
    assert [spec.mode.replicated.replicas for spec in edited.spec.services] == [4, 4]


@pytest.mark.parametrize(
    ("app", "vpn", "expected"),
    [
        ("ports: ['80:80']", "", "a.yml:5: services.app.ports: it shares the network and the nodes of shop_vpn"),
        ("networks: [default]", "", "cannot have networks: move that to shop_vpn"),
        ("hostname: x", "", "cannot have hostname"),
        ("dns: 10.0.0.1", "", "cannot have dns"),
        ("sysctls: {net.core.somaxconn: 5}", "", "cannot have sysctls"),
        ("x-orch: {routes: ['a.test:80']}", "", "routes"),
        ("deploy: {replicas: 2}", "", "a.yml:5: services.app.deploy.replicas: it has one task for each"),
        ("deploy: {mode: global}", "", "give both the same mode"),
        ("deploy: {mode: replicated-job}", "", "a job or a container cannot share"),
        ("deploy: {placement: {constraints: [node.role==worker]}}", "deploy: {mode: global}", "add its constraints"),
        ("", "network_mode: host", "network_mode: host for both"),
        ("", "network_mode: service:app", "in a cycle"),
        ("", "network_mode: service:nope", "shop_nope is not a service of the same stack"),
        ("", "network_mode: container:x", "service:NAME"),
    ],
)
def test_a_contradiction_is_refused(app: str, vpn: str, expected: str) -> None:
    """Nothing about a shared network is ignored with only a warning."""
    assert expected in "\n".join(problems(pod(app, vpn)))


def test_a_target_cannot_wait_for_its_sidecar() -> None:
    """Neither would ever start."""
    assert "dependency cycle" in "".join(validation.stack(load(pod(vpn="depends_on: [app]")).spec))


@pytest.mark.parametrize("is_chain", [False, True])
def test_a_pod_that_is_too_large_is_refused_with_its_line(*, is_chain: bool) -> None:
    """The limit is the manager's. The error is at the last sidecar in the order of names."""

    def stack(size: int) -> str:
        sidecars = (f"  s{n}: {{image: a, network_mode: 'service:s{(n - 1) * is_chain}'}}\n" for n in range(1, size))
        return "services:\n  s0: {image: a}\n" + "".join(sidecars)

    assert len(load(stack(16)).spec.services) == 16
    assert "a.yml:11: services.s9.network_mode: a pod has at most 16 services" in "".join(problems(stack(17)))
