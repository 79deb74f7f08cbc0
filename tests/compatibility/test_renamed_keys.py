"""The keys and labels that have been renamed since 0.2.0 keep working under their old names, without a warning."""

import re
from collections.abc import Mapping
from pathlib import Path

import pytest

import orch
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.service_from_docker import read_service_spec
from orch_manager.admission import validation
from orch_model.access.task_access import socket_access
from orch_model.ingress.one_line import parse_routes
from orch_model.renamed_keys import RENAMED_KEYS
from orch_proto.specs_pb2 import ServiceSpec

OLD_FILE = Path(__file__).with_name("renamed_keys.yml").read_text()
OLD_LABEL, NEW_LABEL = "orch.docker_api_prefix", "orch.docker_api_team"
SOCKET = "/var/run/docker.sock"


def with_new_names(text: str) -> str:
    return re.sub(r"[\w.]+(?=[:=])", lambda key: RENAMED_KEYS.get(key[0], key[0]), text)


def load(folder: Path, *texts: str) -> orch.LoadedStack:
    paths = [folder / f"{number}.yml" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    stack = orch.load_stack(*paths, name="shop", environment={})
    assert not stack.warnings
    return stack


def service_with(keys: str, name: str = "web") -> str:
    return f"\n  {name}: {{image: web, volumes: ['{SOCKET}:{SOCKET}'], {keys}}}"


def team_of(spec: ServiceSpec) -> str:
    access = socket_access(spec.task.container)
    assert access is not None
    return access.team


def from_docker(labels: Mapping[str, str], stored: ServiceSpec | None = None, *, on_container: bool) -> ServiceSpec:
    container = {"Image": "web", "Mounts": [{"Type": "bind", "Source": SOCKET, "Target": SOCKET}]}
    body = {"Name": "web", "TaskTemplate": {"ContainerSpec": container}}
    (container if on_container else body)["Labels"] = labels
    return read_service_spec(Document(body), stored)[0]


def test_the_file_has_every_renamed_key() -> None:
    """A key that is renamed later must be added to it."""
    assert RENAMED_KEYS.keys() <= set(re.findall(r"[\w.]+(?=:)", OLD_FILE))


def test_old_keys_give_the_same_spec(tmp_path: Path) -> None:
    """Only the labels differ, which stay as they were written, so that deploying the old file changes nothing."""
    old, new = load(tmp_path, OLD_FILE).spec, load(tmp_path, with_new_names(OLD_FILE)).spec
    assert old != new
    for service in old.services:
        assert team_of(service) == "shop"
        for labels in (service.annotations.labels, service.task.container.labels):
            renamed = {RENAMED_KEYS.get(name, name): with_new_names(text) for name, text in labels.items()}
            labels.clear()
            labels.update(renamed)
    assert old == new


@pytest.mark.parametrize(
    "template",
    [
        "x-orch: {docker_api_prefix: TEAM}",
        "labels: {orch.docker_api_prefix: TEAM}",
        "deploy: {labels: [orch.docker_api_prefix=TEAM]}",
        "x-orch: {docker_api_team: TEAM, autoscale: {max: 3, cpu: 50%, calm_period: DELAY}}",
    ],
)
def test_the_later_definition_wins_under_either_name(tmp_path: Path, template: str) -> None:
    """That holds for a later file and for a service that extends another."""
    renamed = with_new_names(template)
    for first, second in ((template, renamed), (renamed, template)):
        earlier = first.replace("TEAM", "blog").replace("DELAY", "1m")
        later = second.replace("TEAM", "shop").replace("DELAY", "2m")
        (expected,) = load(tmp_path, "services:" + service_with(later)).spec.services
        assert team_of(expected) == "shop"
        merged = load(tmp_path, "services:" + service_with(earlier), "services:" + service_with(later))
        extended = load(tmp_path, "services:" + service_with(earlier, "base") + service_with(f"extends: base, {later}"))
        assert expected in merged.spec.services
        assert expected in extended.spec.services


@pytest.mark.parametrize(
    ("keys", "old"),
    [
        ("x-orch: {routes: [{host: a.test, allow: '::1', allow_ips: '::2'}]}", "allow"),
        ("x-orch: {autoscale: {max: 3, cpu: 50%, calm_period: 1m, scale_down_delay: 1m}}", "calm_period"),
        ("x-orch: {docker_api_prefix: a, docker_api_team: b}", "docker_api_prefix"),
        ("deploy: {labels: {orch.routes: 'a.test,allow=::1,allow_ips=::2'}}", "allow"),
        ("deploy: {labels: {orch.autoscale: 'calm_period=1m,max=3,cpu=50%,scale_down_delay=1m'}}", "calm_period"),
        (f"deploy: {{labels: [{OLD_LABEL}=a, {NEW_LABEL}=b]}}", OLD_LABEL),
    ],
)
def test_both_names_are_refused(tmp_path: Path, keys: str, old: str) -> None:
    """Neither value is dropped silently."""
    with pytest.raises(orch.StackFileError, match=f"{old} .* {RENAMED_KEYS[old]}"):
        load(tmp_path, "services:" + service_with(keys))


def test_routes_on_one_line_may_differ_in_their_names() -> None:
    """Each route is a mapping of its own."""
    first, second = parse_routes("a.test,allow=::1 b.test,allow_ips=::1")
    assert first.access_rules == second.access_rules


@pytest.mark.parametrize("line", ["a.test passwords users", "a.test,passwords=", "a.test,allow=::1,b.test"])
def test_a_mistake_with_an_old_key_opens_no_host(line: str) -> None:
    """The checks of the new keys apply to the old ones too."""
    with pytest.raises(ValueError, match=r"passwords|b\.test"):
        parse_routes(line)


def test_an_error_names_the_key_as_it_was_written(tmp_path: Path) -> None:
    """The user can search the file for it."""
    with pytest.raises(orch.StackFileError) as raised:
        load(tmp_path, "services:" + service_with("x-orch: {routes: [{host: a.test, login: ''}]}"))
    (problem,) = raised.value.problems
    assert problem.path == "services.web.x-orch.routes[0].login"
    assert "login" in problem.hint


@pytest.mark.parametrize("on_container", [False, True])
@pytest.mark.parametrize(("stored_label", "label"), [(OLD_LABEL, NEW_LABEL), (NEW_LABEL, OLD_LABEL)])
def test_a_docker_update_gets_the_label_that_it_adds(stored_label: str, label: str, *, on_container: bool) -> None:
    """`docker stack deploy` sends only the file's label, and `--label-add` sends the stored one too."""
    stored = from_docker({stored_label: "blog"}, on_container=on_container)
    assert team_of(stored) == "blog"
    for labels in ({label: "shop"}, {stored_label: "blog", label: "shop"}):
        updated = from_docker(labels, stored, on_container=on_container)
        assert updated == from_docker({label: "shop"}, on_container=on_container)
    assert not team_of(from_docker({}, stored, on_container=on_container))


def test_docker_cannot_create_a_service_with_both_labels() -> None:
    """The error names both."""
    message = f"{OLD_LABEL} is the old name of {NEW_LABEL}, and both are given: keep only {NEW_LABEL}"
    with pytest.raises(InvalidDocumentError, match=message):
        from_docker({OLD_LABEL: "a", NEW_LABEL: "b"}, on_container=False)


def test_managers_refuse_both_labels_on_a_container() -> None:
    """`docker run` and stack files pass a container's labels on unchecked."""
    spec = from_docker({OLD_LABEL: "a", NEW_LABEL: "b"}, on_container=True)
    assert any(OLD_LABEL in problem and NEW_LABEL in problem for problem in validation.service(spec))
