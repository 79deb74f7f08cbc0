"""An old key or label is an error that gives the new name, however it reaches orch. It is never ignored."""

import argparse
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

import orch
from orch_cli.errors import UsageError
from orch_cli.service_flags.editing import add_spec_flags, build_spec
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.service_from_docker import read_service_spec
from orch_model.access.task_access import socket_access
from orch_model.ingress.one_line import parse_routes
from orch_model.old_keys import NEW_NAMES
from orch_proto.specs_pb2 import ServiceSpec

OLD_FILE = Path(__file__).with_name("renamed_keys.yml").read_text()
OLD_LABEL, NEW_LABEL = "orch.docker_api_prefix", "orch.docker_api_team"
#: Labels with an old name or key, and the new name. No message may contain "hunter".
OLD_LABELS = [
    (OLD_LABEL, "shop", NEW_LABEL),
    (OLD_LABEL, "", NEW_LABEL),
    ("orch.routes", "a.test,allow=::1", "allow_ips"),
    ("orch.routes", "a.test,passwords=ann:x,hunter2", "basic_auth"),
    ("orch.routes", 'a.test b.test "login=auth.test/verify"', "forward_auth"),
    ("orch.routes", "a.test,allow_ips=::1,public=/hooks", "public_paths"),
    ("orch.autoscale", "max=3,cpu=50%,calm_period=1m", "scale_down_delay"),
]


def load(folder: Path, *texts: str) -> orch.LoadedStack:
    paths = [folder / f"{number}.yml" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    return orch.load_stack(*paths, name="shop", environment={})


def file_with(keys: str) -> str:
    return f"services:\n  web: {{image: web, {keys}}}"


def from_docker(
    labels: Mapping[str, str], stored: ServiceSpec | None = None, *, on_container: bool = False
) -> ServiceSpec:
    container: dict[str, object] = {"Image": "web"}
    body: dict[str, object] = {"Name": "web", "TaskTemplate": {"ContainerSpec": container}}
    (container if on_container else body)["Labels"] = labels
    return read_service_spec(Document(body), stored)[0]


def flag_error(*flags: str) -> str:
    parser = argparse.ArgumentParser()
    add_spec_flags(parser, "create")
    with pytest.raises(UsageError) as raised:
        build_spec(parser.parse_args([*flags, "web"]))
    return str(raised.value)


def test_the_file_has_every_old_key() -> None:
    """A key that is renamed later must be added to it."""
    assert NEW_NAMES.keys() <= set(re.findall(r"[\w.]+(?=:)", OLD_FILE))


def test_following_the_errors_corrects_the_file(tmp_path: Path) -> None:
    """Each error has the line and the new name, and the corrected file restricts all that the old one did."""
    lines = OLD_FILE.splitlines()
    for _ in range(len(NEW_NAMES)):
        try:
            stack = load(tmp_path, "\n".join(lines))
            break
        except orch.StackFileError as error:
            for problem in error.problems:
                assert problem.mark is not None
                new = str(problem).rpartition("write ")[2].removeprefix("orch.")
                (old,) = (old for old in NEW_NAMES if NEW_NAMES[old] == new)
                lines[problem.mark.line - 1] = lines[problem.mark.line - 1].replace(old, new, 1)
    assert not stack.warnings
    services = {each.annotations.name: each for each in stack.spec.services}
    assert {socket_access(each.task.container) for each in services.values()} == {("read", "shop")}
    for name in ("shop_file", "shop_service-labels"):
        assert len(services[name].endpoint.routes[0].access_rules.ListFields()) == 4
        assert services[name].autoscale.scale_down_delay_ms == 90_000


@pytest.mark.parametrize(
    ("keys", "new"),
    [
        ("x-orch: {routes: [{host: a.test, allow: '::1', allow_ips: '::2'}]}", "allow_ips"),
        ("x-orch: {routes: [{host: a.test, passwords: 'ann:hunter2'}]}", "basic_auth"),
        ("x-orch: {routes: [{host: a.test, login: }]}", "forward_auth"),
        ("x-orch: {routes: a.test, public: /hooks}", "public_paths"),
        ("x-orch: {autoscale: {max: 3, cpu: 50%, calm_period: 1m}}", "scale_down_delay"),
        ("x-orch: {docker_api_prefix: shop}", "docker_api_team"),
        ("docker_api_prefix: shop", "docker_api_team"),
        (f"labels: [{OLD_LABEL}=a, {NEW_LABEL}=b]", NEW_LABEL),
        ("x-orch: {routes: a.test}, deploy: {labels: ['orch.routes=a.test,allow=::1']}", "allow_ips"),
        *((f"deploy: {{labels: {{{label}: '{text}'}}}}", new) for label, text, new in OLD_LABELS),
    ],
)
def test_a_stack_file_is_refused(tmp_path: Path, keys: str, new: str) -> None:
    """That also holds for a file that is overridden, overrides, is extended or is included."""
    old, plain = file_with(keys), file_with("user: app")
    (tmp_path / "old.yml").write_text(old)
    extending = file_with("extends: {file: old.yml, service: web}")
    for texts in ([old], [old, plain], [plain, old], [extending], ["include: [old.yml]"]):
        with pytest.raises(orch.StackFileError) as raised:
            load(tmp_path, *texts)
        (problem,) = raised.value.problems
        assert new in str(problem)
        assert "hunter" not in str(problem)


@pytest.mark.parametrize(
    ("label", "new"),
    [
        ("orch.passwords", "basic_auth="),
        ("orch.routes.allow", "allow_ips="),
        ("orch.docker-api-prefix", NEW_LABEL),
        ("orch.docker_api_prefx", NEW_LABEL),
    ],
)
def test_a_label_that_never_had_an_effect_gives_a_warning(tmp_path: Path, label: str, new: str) -> None:
    """The advice has the new name."""
    warnings = load(tmp_path, file_with(f"deploy: {{labels: [{label}=x]}}")).warnings
    assert any(new in str(warning) for warning in warnings)


@pytest.mark.parametrize(
    ("line", "new"),
    [
        ("a.test passwords users", "basic_auth"),
        ("a.test,passwords=", "basic_auth"),
        ("a.test,password", "basic_auth"),
        ("a.test,allow=::1,b.test", "allow_ips"),
        ("a.test allow = 192.0.2.1", "allow_ips"),
        ("allow=::1 a.test", "allow_ips"),
        ("a.test,login,auth.test/verify", "forward_auth"),
        ('a.test "login" auth.test', "forward_auth"),
        ("a.test,allow_ips=::1,public", "public_paths"),
    ],
)
def test_an_old_key_is_never_read_as_a_host(line: str, new: str) -> None:
    """The route before it would be left without the access rule."""
    with pytest.raises(ValueError, match=new):
        parse_routes(line)


def test_an_old_key_may_occur_in_a_value() -> None:
    """Only keys are refused."""
    label = 'a.test,headers="Cache-Control: public,allow=1" b.test/login'
    assert len(from_docker({"orch.routes": label}).endpoint.routes) == 2


@pytest.mark.parametrize(("label", "text", "new"), OLD_LABELS)
def test_dockers_api_and_flags_refuse_a_label(label: str, text: str, new: str) -> None:
    """During an upgrade, the leader may still be one that accepts the label and leaves it to the client to apply."""
    messages = [flag_error("--label", f"{label}={text}")]
    if label != OLD_LABEL:
        messages.append(flag_error("--route" if label == "orch.routes" else "--autoscale", text))
    for stored in (None, from_docker({NEW_LABEL: "blog"})):
        with pytest.raises(InvalidDocumentError) as raised:
            from_docker({label: text}, stored)
        messages.append(str(raised.value))
    for message in messages:
        assert f"write {new}" in message
        assert "hunter" not in message


def test_dockers_api_and_flags_refuse_the_container_label() -> None:
    """It is refused even without a socket, which an update could add."""
    assert NEW_LABEL in flag_error("--container-label", f"{OLD_LABEL}=shop")
    with pytest.raises(InvalidDocumentError, match=NEW_LABEL):
        from_docker({OLD_LABEL: "shop"}, on_container=True)
