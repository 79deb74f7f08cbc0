"""How an operator says that a host is a router."""

from pathlib import Path

import pytest

from orch_agent.daemon.options import read_options
from orch_network.addresses import IPV4, IPV6
from orch_network.host.forwarding import enabling_file
from orch_network.protocol import ForwardingMode


def test_the_switch_is_a_flag_or_a_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    """The flag wins, and a misspelt mode is refused."""
    assert read_options([]).forwarding is ForwardingMode.AUTO
    monkeypatch.setenv("ORCHD_FORWARDING", "all")
    assert read_options([]).forwarding is ForwardingMode.ALL
    assert read_options(["--forwarding", "own"]).forwarding is ForwardingMode.OWN
    monkeypatch.setenv("ORCHD_FORWARDING", "yes")
    with pytest.raises(SystemExit):
        read_options([])


def test_the_firewall_can_be_left_untouched(monkeypatch: pytest.MonkeyPatch) -> None:
    """The flag wins over the variable, and a misspelt mode is refused."""
    assert read_options([]).firewall
    monkeypatch.setenv("ORCHD_FIREWALL", "off")
    assert not read_options([]).firewall
    assert read_options(["--firewall=auto"]).firewall
    with pytest.raises(SystemExit):
        read_options(["--firewall=no"])


def test_sysctl_files_count_for_their_family(tmp_path: Path) -> None:
    """Comments, other values and files that are not loaded do not count."""
    paths, file = [str(tmp_path / "missing"), str(tmp_path)], tmp_path / "vpn.conf"
    (tmp_path / "vpn.conf.old").write_text("net.ipv4.ip_forward=1\n")
    file.write_text("#net.ipv4.ip_forward=1\nnet.ipv4.ip_forward=0\nnet.ipv6.conf.all.forwarding = 1\n")
    assert (enabling_file(IPV4, paths), enabling_file(IPV6, paths)) == ("", str(file))
