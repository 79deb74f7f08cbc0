"""Networks other than plain overlays."""

import pytest

from support.compose.loading import load, problems, service

PREDEFINED = "services: {{web: {{image: x, networks: [n]{more}}}}}\nnetworks: {{n: {{external: true, name: {name}}}}}"


@pytest.mark.parametrize("name", ["host", "none"])
def test_host_and_none_networks(name: str) -> None:
    """Selecting host or none, by mode or as an external network, leaves the service without attachments."""
    for spec in (
        service(f"network_mode: {name}"),
        load(PREDEFINED.format(name=name, more="")).spec.services[0],
    ):
        assert spec.task.container.namespaces.network == name
        assert not spec.task.networks
    assert not load(PREDEFINED.format(name=name, more="")).spec.external_networks


@pytest.mark.parametrize(
    "text",
    [
        "services: {web: {image: x, networks: [n, m]}}\nnetworks: {n: {external: true, name: host}, m: }",
        "services: {web: {image: x, networks: [n]}}\nnetworks: {n: {driver: host}}",
        "services: {web: {image: x, networks: [n]}}\nnetworks: {n: {driver: weave}}",
    ],
)
def test_host_and_none_exclude_other_networks(text: str) -> None:
    """They cannot be combined with other networks or created by a stack."""
    assert len(problems(text)) == 1


def test_bridge_means_the_default_network() -> None:
    """An external network `bridge` and `network_mode: bridge` both select the default network."""
    spec = load(PREDEFINED.format(name="bridge", more="")).spec
    assert [attachment.target for attachment in spec.services[0].task.networks] == ["shop_default"]
    assert not spec.external_networks
    assert [attachment.target for attachment in service("network_mode: bridge").task.networks] == ["shop_default"]


def test_options_depend_on_the_driver() -> None:
    """Macvlan accepts a parent and mode, and overlay accepts encryption. Other options cause a warning."""
    loaded = load(
        "services: {web: {image: x, networks: [lan, safe, odd]}}\n"
        "networks:\n"
        "  lan: {driver: macvlan, driver_opts: {parent: eth0.10, macvlan_mode: bridge, mtu: 1400},\n"
        "        ipam: {config: [{subnet: 192.0.2.0/24}]}}\n"
        "  safe: {driver_opts: {encrypted: ''}}\n"
        "  odd: {driver_opts: {encrypted: 'false', colour: red}}\n"
    )
    lan, odd, safe = loaded.spec.networks
    assert (lan.driver, lan.mtu) == ("macvlan", 1400)
    assert dict(lan.driver_options) == {"parent": "eth0.10", "macvlan_mode": "bridge"}
    assert (safe.encrypted, odd.encrypted) == (True, False)
    assert [str(warning) for warning in loaded.warnings if "colour" in str(warning)]


def test_the_bridge_driver_is_the_same_as_no_driver() -> None:
    """It is Compose's default, so a file that spells it out gets the same network, and no warning."""
    text = "services: {web: {image: x, networks: [back]}}\nnetworks: {back: {%s}}"
    loaded = load(text % "driver: bridge")
    assert (loaded.spec, loaded.warnings) == (load(text % "").spec, ())
