"""The translation of stacks into Kubernetes manifests."""

import re
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

import orch
from orch_compose.kubernetes.manifests import KubernetesManifests, translate
from support.compose.loading import load
from support.compose.stack_files import STACK_FILES, VARIABLES

EVERY_FEATURE = Path(__file__).with_name("every_feature.yml")


def manifests_of(path: Path) -> KubernetesManifests:
    return translate(orch.load_stack(path, environment={"DB_PASSWORD": "hunter2", **VARIABLES}, check_only=True))


@pytest.fixture(scope="module")
def shop() -> KubernetesManifests:
    return manifests_of(EVERY_FEATURE)


def spec_of(manifests: KubernetesManifests, kind: str, name: str) -> Any:
    return next(item["spec"] for item in manifests.objects if (item["kind"], item["metadata"]["name"]) == (kind, name))


@pytest.mark.long
@pytest.mark.parametrize("path", [EVERY_FEATURE, *STACK_FILES], ids=lambda path: path.parent.name)
def test_the_output_passes_the_strict_schemas(path: Path) -> None:
    """Every object is valid, and has a name that the API server accepts."""
    for item in yaml.safe_load_all(manifests_of(path).to_yaml()):
        kubernetes_validate.validate(item, "1.33" if path == EVERY_FEATURE else "1.30", strict=True)
        assert re.fullmatch(r"[a-z]([-a-z0-9]{0,50}[a-z0-9])?", item["metadata"]["name"])


def test_secret_values_are_left_out(shop: KubernetesManifests) -> None:
    """Neither a secret nor a volume's password is written, and a command creates the secret that pods refer to."""
    assert "hunter2" not in shop.to_yaml()
    variable = spec_of(shop, "Deployment", "web")["template"]["spec"]["containers"][0]["env"][-1]
    assert variable == {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "db-password", "key": "value"}}}
    assert "kubectl -n my-shop create secret generic db-password --from-file=value=FILE" in shop.steps


def test_commands_and_values_keep_their_meaning(shop: KubernetesManifests) -> None:
    """Kubernetes neither expands a dollar sign nor reads a string as a boolean or number."""
    web = spec_of(shop, "Deployment", "web")["template"]["spec"]["containers"][0]
    assert (web["command"], web["args"]) == (["sh", "-c"], ["echo $$(date) $$$$ $HOME"])
    assert spec_of(shop, "Deployment", "my-db")["template"]["spec"]["containers"][0]["command"] == ["serve"]
    for value in ("on", "no", "1e3", "y", "007"):
        assert f"value: '{value}'" in shop.to_yaml()


def test_each_mode_gets_its_workload(shop: KubernetesManifests) -> None:
    """A migration runs once, a pod stays together, and a claim is never mounted by an old and a new pod."""
    assert spec_of(shop, "Job", "migrate")["template"]["spec"]["restartPolicy"] == "Never"
    assert spec_of(shop, "DaemonSet", "agent")["template"]["spec"]["hostNetwork"]
    cron = spec_of(shop, "CronJob", "backup")
    assert (cron["timeZone"], cron["concurrencyPolicy"]) == ("Europe/Berlin", "Replace")
    assert cron["jobTemplate"]["spec"]["activeDeadlineSeconds"] == 3600
    pod = spec_of(shop, "Deployment", "vpn")["template"]["spec"]
    (vpn,), (sidecar,) = pod["initContainers"], pod["containers"]
    assert (vpn["image"], sidecar["resources"]) == ("vpn:1", {"limits": {"nvidia.com/gpu": 2}})
    assert spec_of(shop, "Deployment", "my-db-627527")["strategy"] == {"type": "Recreate"}
    assert "replicas" not in spec_of(shop, "Deployment", "web")
    metric = spec_of(shop, "HorizontalPodAutoscaler", "web")["metrics"][0]
    assert metric["containerResource"]["target"]["averageValue"] == "350m"


def test_names_reach_their_pods(shop: KubernetesManifests) -> None:
    """Short names and aliases select the service's pods. A name that had to change is reported."""
    for name, pod in (("web", "web"), ("www", "web"), ("web-http", "web"), ("my-db", "my-db"), ("x-2nd", "vpn")):
        labels = spec_of(shop, "Deployment", pod)["template"]["metadata"]["labels"]
        assert spec_of(shop, "Service", name)["selector"] == labels
    assert "services.my_db: the name my_db does not reach it: use my-db-627527" in shop.notes
    assert [port["port"] for port in spec_of(shop, "Service", "web-published")["ports"]] == [80, 53]


def test_what_is_not_translated_is_listed() -> None:
    """A plain stack has no notes. A field that the translation has never heard of gets one."""
    loaded = load("services: {web: {image: web, restart: always, ports: ['80:80']}}")
    assert translate(loaded).notes == ()
    loaded.spec.services[0].task.container.domainname = "example.com"
    loaded.spec.services[0].endpoint.ports[0].range_first = 1
    loaded.spec.kept_secrets.append("key")
    assert translate(loaded).notes == ("left out: kept_secrets", "services.web: left out: domainname, ports.published")


def test_a_target_starts_before_its_sidecars() -> None:
    """The sidecars' targets become init containers, in order. The pod keeps its host port and its autoscaler."""
    text = """services:
      app: {image: app, network_mode: 'service:proxy'}
      proxy: {image: proxy, network_mode: 'service:vpn'}
      vpn: {image: vpn, ports: ['127.0.0.1:80:80'], x-orch: {autoscale: {max: 3, cpu: 50%}}}
    """
    manifests = translate(load(text))
    pod = spec_of(manifests, "Deployment", "vpn")["template"]["spec"]
    init_containers = [(item["name"], item["restartPolicy"]) for item in pod["initContainers"]]
    assert init_containers == [("vpn", "Always"), ("proxy", "Always")]
    assert [(item["name"], item["ports"][0]["hostPort"]) for item in pod["containers"]] == [("app", 80)]
    assert spec_of(manifests, "HorizontalPodAutoscaler", "vpn")["metrics"][0]["containerResource"]["container"] == "vpn"
    assert not [note for note in manifests.notes if "left out" in note]


def test_a_new_volume_is_empty(shop: KubernetesManifests) -> None:
    """A database does not see the lost+found of a new claim. A share that has data is mounted as it is."""
    for pod in (spec_of(shop, "Deployment", "my-db-627527"), spec_of(shop, "CronJob", "backup")["jobTemplate"]["spec"]):
        assert pod["template"]["spec"]["containers"][0]["volumeMounts"][0]["subPath"] == "data"
    mounts = spec_of(shop, "Deployment", "web")["template"]["spec"]["containers"][0]["volumeMounts"]
    assert "subPath" not in next(item for item in mounts if item["mountPath"] == "/share")


def test_a_scheduled_run_is_retried_only_on_request(shop: KubernetesManifests) -> None:
    """Kubernetes would otherwise run a failed task seven times."""
    plain = translate(
        load("services: {mail: {image: x, deploy: {mode: replicated-job}, x-orch: {schedule: '@daily'}}}")
    )
    assert spec_of(plain, "CronJob", "mail")["jobTemplate"]["spec"]["backoffLimit"] == 0
    assert spec_of(shop, "CronJob", "backup")["jobTemplate"]["spec"]["backoffLimit"] == 2


def test_a_cpu_target_is_a_share_of_the_same_amount() -> None:
    """A limit that is written as a quota counts, as it does for orch's autoscaler."""
    text = "services: {web: {image: web, cpu_quota: 50000, x-orch: {autoscale: {max: 2, cpu: 50%}}}}"
    (metric,) = spec_of(translate(load(text)), "HorizontalPodAutoscaler", "web")["metrics"]
    assert metric["containerResource"]["target"]["averageValue"] == "250m"


@pytest.mark.parametrize(
    ("settings", "refused", "note"),
    [
        ("ports: ['80', '80:8080']", "targetPort: 80\n", "only one port can be published as 80/tcp"),
        ("shm_size: 1g, volumes: ['/dev/shm:/dev/shm']", "sizeLimit", "left out: shm_size"),
        ("configs: [{source: c, mode: 04755}]", "defaultMode", "left out: configs.mode"),
        ("user: '4294967294'", "runAsUser", "left out: user"),
        ("user: '1:2147483648'", "runAsGroup", "left out: user"),
        ("group_add: ['4000000000']", "supplementalGroups", "left out: group_add"),
        ("ipc: host, sysctls: {kernel.shmmax: 100}", "kernel.shmmax", "left out: sysctls"),
    ],
)
def test_what_the_api_server_refuses_is_listed_instead(settings: str, refused: str, note: str) -> None:
    """The schemas allow all of these, but kube-apiserver 1.34 does not."""
    manifests = translate(load(f"services: {{web: {{image: web, {settings}}}}}\nconfigs: {{c: {{content: c}}}}"))
    assert refused not in yaml.safe_dump(list(manifests.objects))
    assert [each for each in manifests.notes if note in each]


@pytest.mark.parametrize("value", ["0X1F", "0O17", "0B1", "0_8", "1_e3"])
def test_what_go_reads_as_a_number_is_quoted(value: str) -> None:
    """Kubernetes and Docker parse integers by the rules of Go."""
    manifests = translate(load(f"services: {{web: {{image: web, environment: {{A: '{value}'}}}}}}"))
    assert f"value: '{value}'" in manifests.to_yaml()


@pytest.mark.parametrize(("setting", "count"), [("parallelism: 2", 0), ("failure_action: rollback", 1)])
def test_a_failed_update_pauses_on_kubernetes_too(setting: str, count: int) -> None:
    """So the default is not listed."""
    text = f"services: {{web: {{image: web, deploy: {{update_config: {{{setting}}}}}}}}}"
    assert len(translate(load(text)).notes) == count


def test_a_protected_host_gets_no_ingress() -> None:
    """That includes the paths of other services."""
    services = (
        "a: {image: a, x-orch: {routes: [{host: a.test, allow_ips: '::1'}]}}, b: {image: b, x-orch: {routes: a.test/x}}"
    )
    manifests = translate(load("services: {" + services + "}"))
    assert "Ingress" not in [item["kind"] for item in manifests.objects]
    for route in ("a.test", "a.test/x"):
        sentence = f"the route {route} is left out: an Ingress would serve a.test without its access rules"
        assert sum(sentence in note for note in manifests.notes) == 1


def test_the_wildcard_above_a_protected_host_gets_no_ingress() -> None:
    """It would serve that host to everyone."""
    text = "services: {a: {image: a, x-orch: {routes: ['*.a.test', {host: admin.a.test, allow_ips: '::1'}]}}}"
    assert "Ingress" not in [item["kind"] for item in translate(load(text)).objects]
