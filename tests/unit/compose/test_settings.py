"""Every row of the table of settings works as a key, a label and a flag."""

import json

import pytest

from orch_cli.errors import UsageError
from orch_compose.kubernetes.manifests import translate
from orch_compose.loader import LoadedStack
from orch_docker.documents import Document, InvalidDocumentError
from orch_docker.service_from_docker import read_service_spec
from orch_docker.service_to_docker import service_spec_document
from orch_manager.admission import validation
from orch_manager.stacks.changes import field_changes
from orch_model.access import privileges
from orch_model.x_orch_settings import SETTINGS, Setting
from orch_proto.specs_pb2 import ScheduleConfig, ServiceSpec
from support.cli.running import built
from support.compose.loading import load, service, service_problems

#: A value for each syntax, so that a plain new setting needs no entry here. A choice takes its last word.
BY_METAVAR = {"DURATION": "1m30s", "NUMBER": "2", "PERCENT": "10%"}
#: The key's value, and the label's.
EXAMPLES = {
    "routes": ([{"host": "b.test", "port": 81}], "b.test,port=81"),
    "autoscale": ({"max": 5, "requests": 2.5, "scale_down_delay": "1m"}, "5,requests=2.5,scale_down_delay=1m"),
    "canary": ({"replicas": 2, "traffic": "0%"}, "2,traffic=0%"),
    "healthcheck": ({"tcp": 81}, "tcp=81"),
    "secret_environment": ({"KEY": "key"}, "KEY=key"),
    "schedule": ({"cron": "@daily", "overlap": "queue", "timeout": "1h"}, "@daily,overlap=queue,timeout=1h"),
}
OWN_FLAGS = {
    "routes": "--route-add b.test,port=81",
    "healthcheck": "--health-tcp 81",
    "secret_environment": "--secret-add key,type=env,target=KEY",
}
each_setting = pytest.mark.parametrize("setting", SETTINGS.values(), ids=list(SETTINGS))


def example(setting: Setting) -> tuple[object, str]:
    text = BY_METAVAR.get(setting.syntax.metavar, setting.syntax.metavar.split("|")[-1].lower())
    if setting.syntax.metavar == "true|false":
        text = "true"
    return EXAMPLES.get(setting.name, (text, text))


def stack(setting: Setting, keys: dict[str, object], labels: dict[str, str]) -> LoadedStack:
    deploy: dict[str, object] = {"labels": labels, "replicas": 4}
    if setting.name in ("schedule", "max_concurrent"):
        deploy["mode"] = "replicated-job"
    elif setting.name != "routes":
        keys = {"routes": ["a.test"], **keys}
    web = {"image": "web", "ports": ["81:81"], "volumes": ["/run/docker.sock:/s"], "deploy": deploy, "x-orch": keys}
    loaded = load(json.dumps({"services": {"web": web}, "secrets": {"key": {"external": True}}}))
    assert not loaded.warnings
    return loaded


def sent_by_docker(file: ServiceSpec, labels: dict[str, str], stored: ServiceSpec | None) -> ServiceSpec:
    document = service_spec_document(file)
    document["Labels"] |= labels
    return read_service_spec(Document(document), stored)[0]


@each_setting
def test_a_key_a_label_and_a_flag_give_the_same_spec(setting: Setting) -> None:
    """So the managers check all three alike. A plan has the setting too."""
    value, text = example(setting)
    plain = stack(setting, {}, {}).spec.services[0]
    loaded = stack(setting, {setting.name: value}, {})
    expected = loaded.spec.services[0]
    assert setting.value(expected) != setting.value(plain)
    assert built("web " + OWN_FLAGS.get(setting.name, f"{setting.flags[0]} {text}"), plain) == expected
    for labelled in (
        stack(setting, {}, {setting.label: text}).spec.services[0],
        sent_by_docker(plain, {setting.label: text}, plain),
        built(f"web --label-add {setting.label}={text}", plain),
    ):
        del labelled.annotations.labels[setting.label]
        assert labelled == expected
    key = "userns_mode" if setting.name == "userns" else f"x-orch.{setting.name}"
    assert {change.path.startswith(key) for change in field_changes(plain, expected)} == {True}
    assert translate(loaded) != translate(stack(setting, {}, {})), "Kubernetes gets it, or a note says that it does not"


@each_setting
def test_dockers_clients_keep_a_setting_until_its_label_goes(setting: Setting) -> None:
    """That holds for ``stack deploy``, which sends the file, and ``service update``, which sends what it has read."""
    value, text = example(setting)
    plain = stack(setting, {}, {}).spec.services[0]
    keyed = stack(setting, {setting.name: value}, {}).spec.services[0]
    created = sent_by_docker(plain, {setting.label: text}, None)
    assert setting.value(created) == setting.value(keyed)
    assert sent_by_docker(plain, {setting.label: text}, created) == created
    assert sent_by_docker(created, {}, created) == created
    assert sent_by_docker(keyed, {}, keyed) == keyed
    assert setting.value(sent_by_docker(plain, {}, created)) == setting.value(sent_by_docker(plain, {}, None))
    assert setting.value(built(f"web --label-rm {setting.label}", created)) == setting.value(plain)


def test_a_flag_replaces_the_label() -> None:
    """Otherwise the label would describe a setting that the service no longer has."""
    stored = built("--mode replicated-job -l orch.max_concurrent=2 -l orch.secret_environment=A=a --stop-delay 0 web")
    assert stored.task.container.HasField("stop_delay_ms")
    updated = built("web --max-concurrent 3 --secret-rm a --stop-delay=", stored)
    assert updated == built("--mode replicated-job --max-concurrent 3 web")


@pytest.mark.parametrize("text", ["0 3,15 * * 1,5, time_zone=UTC", "time_zone=UTC cron=0 3,15 * * 1,5"])
def test_a_cron_expression_keeps_its_spaces_and_commas(text: str) -> None:
    """Only the next key ends it."""
    spec = service(f"deploy: {{mode: global-job, labels: {{orch.schedule: '{text}'}}}}")
    assert spec.schedule == ScheduleConfig(cron="0 3,15 * * 1,5", time_zone="UTC")


def test_a_label_is_checked_like_its_key() -> None:
    """It changes no mode, overrides no other key, and gives a team no privilege."""
    with pytest.raises(InvalidDocumentError, match="needs the mode replicated-job"):
        sent_by_docker(built("web"), {"orch.max_concurrent": "2"}, None)
    with pytest.raises(UsageError, match="one of v1, v2"):
        built("--proxy-protocol v3 web")
    assert "only a job" in " ".join(validation.service(built("-l orch.schedule=@daily web")))
    assert "a.yml:4: services.web.deploy.labels" in service_problems("deploy: {labels: {orch.schedule: '@daily'}}")[0]
    assert "conflict" in service_problems("userns: true\ndeploy: {labels: {orch.userns: false}}")[0]
    assert privileges.required_by_container(built("-l orch.userns=false web").task.container) == ("host-userns",)
