"""Files that `docker stack deploy` or `docker compose` accepts are accepted."""

from pathlib import Path

import pytest

from orch_compose.loader import LoadOptions, SourceFile, build_stack, load_model
from orch_compose.syntax.encoding import decode
from orch_compose.syntax.report import ComposeError
from orch_manager.admission import validation
from support.compose.loading import container, indent, load, problems, service

WEB = "services:\n  web:\n    image: web\n"


@pytest.mark.parametrize(
    "text",
    [
        "volumes: ['/a:/x', '/b:/x/']",
        "deploy: {resources: {limits: {memory: 8M}, reservations: {memory: 9M}}}",
        "healthcheck: {test: [curl, x]}",
        "networks: {default: {ipv4_address: 10.0.0.5}}",
        "depends_on: [nope]",
        "tmpfs: ['/t:sise=1m']",
        "extra_hosts: [a]",
        "dns: 127.0.0.11",
        "dns: [10.1.1.1, 10.1.1.2, 10.1.1.3, 10.1.1.4]",
        "pid: service:web",
        "ipc: none",
        "networks: {default: {interface_name: lan0}}",
        "devices: [fuse]",
        "devices: ['/a:/b:r:c']",
        "mac_address: '02:00:00:00:00:07'",
        "network_mode: elsewhere",
        "network_mode: host\nnetworks: [default]",
        "network_mode: host\nports: ['8080:80']",
        "network_mode: none\nports: [80]",
        "deploy: {rollback_config: {failure_action: rollback}}",
        "deploy: {placement: {preferences: [{spread: node.role}]}}",
        "healthcheck: {test: [CMD-SHELL, check, -q]}",
        "healthcheck: {test: check, disable: true}",
        "build: {network: mine}",
        "build: {tags: ['a:']}",
        "build: {platforms: [linux/amd64, linux/arm64]}",
        "depends_on: [web]",
        "tmpfs: run",
        "deploy: {mode: global, placement: {max_replicas_per_node: 1}}",
        "user: !python/object:os.system x",
    ],
)
def test_ignored_settings_are_named_in_a_warning(text: str) -> None:
    """An ineffective setting causes one warning with its location, and the manager accepts the stack."""
    loaded = load(WEB + indent(text))
    (warning,) = loaded.warnings
    assert warning.mark is not None
    assert warning.path.split(".")[2].split("[")[0] in text
    assert list(validation.stack(loaded.spec)) == []


@pytest.mark.parametrize(
    "text",
    [
        *(f"{key}: $X" for key in ("hostname", "user", "working_dir", "restart", "network_mode", "pid", "platform")),
        *(f"{key}: [$X]" for key in ("dns", "dns_search", "cap_add", "environment", "labels", "devices", "tmpfs")),
        "container_name: $X",
        "extra_hosts: ['db:$X']",
        "deploy: {mode: $X, endpoint_mode: $X, resources: {limits: {cpus: $X}}}",
    ],
)
def test_an_unset_variable_leaves_an_optional_value_out(text: str) -> None:
    """The service is the same as without the attribute."""
    assert service(text) == service("")


def test_an_unset_variable_is_named_where_a_value_is_required() -> None:
    """Required values stay required."""
    for body in ("image: $X", "image: a, volumes: [{type: bind, source: $X, target: /x}]"):
        assert "the variable X" in problems(f"services: {{web: {{{body}}}}}")[0]


@pytest.mark.parametrize("value", ["null", "{}", "[]", "", "0", "'${X:?}'"])
def test_reset_takes_any_placeholder(value: str) -> None:
    """!reset removes an attribute or a service whatever follows the tag."""
    base = WEB + "    ports: [80]\n    command: a\n  spare: {image: a}"
    override = f"services:\n  spare: !reset {value}\n  web:\n    ports: !reset {value}\n    command: !reset {value}\n"
    assert load(base, override).spec == load(WEB).spec


def test_a_file_needs_no_services() -> None:
    """A file with only networks merges in either position."""
    networks = "networks: {default: {attachable: true}}"
    assert load(WEB, networks).spec.networks[0].attachable
    assert load(networks, WEB).spec.networks[0].attachable


def test_merging_keeps_extra_hosts() -> None:
    """Host entries of both files survive, in every notation."""
    loaded = load(WEB + "    extra_hosts: ['a:10.0.0.1']", WEB + "    extra_hosts: {b: [10.0.0.2, '::2']}")
    hosts = [(host.hostname, host.address) for host in loaded.spec.services[0].task.container.hosts]
    assert hosts == [("a", "10.0.0.1"), ("b", "10.0.0.2"), ("b", "::2")]


def test_unusual_notations() -> None:
    """Rare but valid notations mean what they mean to Docker."""
    assert container("!!merge <<: {tty: true}").tty
    assert container("environment: {A: .inf, B: 0x_}").env == ["A=.inf", "B=0x_"]
    assert container("hostname: '${H:-{{.Node.ID}}}'", env={"H": "a"}).hostname == "a"
    assert container("hostname: '${H:-{{.Node.ID}}}'").hostname == "{{.Node.ID}}"
    assert container("devices: ['/dev/fuse:r']").devices[0].permissions == "r"
    assert not container("healthcheck: {interval: 0s, retries: 0}").healthcheck.ListFields()
    assert [mount.source for mount in container("volumes: ['/a:/x', '/b:/x']").mounts] == ["/b"]
    assert len(service("ports: ['80:80', '80:80/tcp']").endpoint.ports) == 1


def test_network_modes() -> None:
    """The host network publishes nothing, and a mode that names a network of the file joins it."""
    host = service("network_mode: host\nports: ['8080:80']")
    assert (host.task.container.namespaces.network, list(host.endpoint.ports)) == ("host", [])
    spec = load(WEB + "    network_mode: lan\nnetworks: {n: {name: lan, external: true, internal: true}}").spec
    assert (
        [attachment.target for attachment in spec.services[0].task.networks] == list(spec.external_networks) == ["lan"]
    )


def test_a_dependency_cycle_in_list_form_is_broken() -> None:
    """Swarm deploys such a file, so orch drops one dependency."""
    loaded = load("services: {b: {image: a, depends_on: [a]}, a: {image: a, depends_on: [b]}}")
    assert [len(service.depends_on) for service in loaded.spec.services] == [1, 0]
    assert "depend on each other" in str(loaded.warnings[0])


@pytest.mark.parametrize("source", ["file: missing", "environment: MISSING", "file: ''"])
def test_a_missing_secret_stops_only_a_deploy(source: str, tmp_path: Path) -> None:
    """Checking a file does not need its secrets."""
    text = WEB + f"    secrets: [key]\n    build: {{secrets: [key]}}\nsecrets: {{key: {{{source}}}}}"
    model = load_model([SourceFile("a.yml", text)], LoadOptions(str(tmp_path), {}, stack="shop"))
    assert "secrets.key" in str(build_stack(model, check_only=True).warnings[0])
    with pytest.raises(ComposeError, match=r"secrets\.key"):
        build_stack(model)


def test_text_that_is_not_utf8() -> None:
    """UTF-16 is decoded. Invalid bytes in files and variables are replaced with a warning."""
    assert load(decode(WEB.encode("utf-16"))).spec == load(WEB).spec
    latin = decode(b"caf\xe9")
    text = WEB + f"    env_file: e # {latin}\n    environment: [B, C=$B]"
    loaded = load(text, files={"e": f"# {latin}\nA={latin}"}, env={"B": latin})
    assert loaded.spec.services[0].task.container.env == [f"{name}=caf\ufffd" for name in "ABC"]
    assert str(loaded.warnings[0]).startswith("a.yml:4: the text is not valid UTF-8")
    assert loaded.source.compose_files[0].text


def test_env_files_of_both_dialects() -> None:
    """An env file that only `docker stack deploy` can read is read its way."""
    assert container("env_file: e", files={"e": "2FA='on'\na[0]=b"}).env == ["2FA=on", "a[0]=b"]
    assert container("env_file: e", files={"e": 'A="x\nB=${'}).env == ['A="x', "B=${"]
    assert problems(WEB + "    env_file: e", files={"e": "A=${B:?}"})


def test_top_level_definitions_that_swarm_accepts() -> None:
    """An unused network may be invalid, two keys may name one volume, and its name may end with punctuation."""
    volumes = "    volumes: ['a:/a', 'b:/b']\nvolumes: {a: {name: data_}, b: {name: data_}}\n"
    loaded = load(WEB + volumes + "networks: {n: {driver: weave}}")
    assert [warning.path for warning in loaded.warnings] == ["networks.n.driver"]
    assert [volume.annotations.name for volume in loaded.spec.volumes] == ["data_"]
    assert list(validation.stack(loaded.spec)) == []
