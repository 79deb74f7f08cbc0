"""Fills a playground with the stacks of an imaginary company, and then breaks four things."""

import shutil
from pathlib import Path
from typing import Final

from orch_model.services.rollouts import update_state
from orch_proto import types_pb2
from support.cluster.playground_driver import Playground, wait_for
from support.web.users import add_user, environment

DEMO: Final = Path(__file__).with_name("demo")
#: The variables STYLE, MEMORY and WORK of demo/app, by image.
IMAGES: Final = {
    "shop-web:2.14.3": "http 30 20",
    "shop-web:2.15.0": "http 34 20",
    "shop-api:2.15.0": "http 52 40",
    "shop-cart:1.8.2": "leak 0 3",
    "billing-api:1.12.4": "http 40 15",
    "billing-worker:1.12.4": "jobs 28 60",
    "billing-worker:1.13.0": "broken 0 0",
    "search-query:0.9.4": "http 60 30",
    "search-index:0.9.4": "jobs 120 100",
    "postgres:17.6": "store 110 30",
    "redis:8.2": "store 18 5",
    "prometheus:3.5.0": "store 130 50",
    "grafana:12.1.1": "http 70 5",
    "node-exporter:1.9.1": "store 9 3",
    "traefik:3.5.2": "http 24 20",
}
MANAGERS: Final = 3
WORKERS: Final = 2
#: The node that loses its power.
LOST: Final = 5


def populate(playground: Playground) -> None:
    """Creates two teams and four users, and deploys the stacks. All tasks run when it returns."""
    build_images(playground)
    playground.orch("cluster", "update", "--name", "production")
    add_user(playground, "dave", "--role=admin")
    for team in ("billing", "new"):
        playground.orch("team", "create", team)
    add_user(playground, "eve", "--team=billing")
    add_user(playground, "rita", "--role=read")
    add_user(playground, "nina", "--team=new")  # who has no stack yet
    playground.orch("node", "update", "--label-add", "disk=ssd", "node-4")
    playground.orch("node", "update", "--label-add", "rack=b", f"node-{LOST}")
    playground.orch("env", "set", "shop", "LOG_LEVEL=info", "OLD_FEATURE=on", env=environment(playground, "dave"))
    for user, stack in (
        ("dave", "proxy"),
        ("dave", "monitor"),
        ("eve", "billing"),
        ("dave", "search"),
        ("dave", "shop"),
    ):
        _deploy(playground, user, stack)
    _deploy(playground, "dave", "shop", ("shop-web:2.14.3", "shop-web:2.15.0"))
    for service, directory in (("shop_db", "/var/lib/postgresql/data"), ("monitor_prometheus", "/prometheus")):
        playground.orch("exec", service, "dd", "if=/dev/zero", f"of={directory}/data", "bs=1M", f"count={len(service)}")


def disturb(playground: Playground) -> None:
    """Leaves a paused update, a task without room, memory kills, and a dead node with a volume."""
    _deploy(playground, "dave", "search", ("replicas: 1", "replicas: 2"), detach=True)
    playground.power_off(LOST)
    wait_for(lambda: playground.info().nodes_by_state["down"], "the node to be down", 120)
    lost = playground.tasks("search_db")[0].node_id
    wait_for(lambda: sum(task.node_id != lost for task in playground.running("billing_worker")) == 3, "moves", 300)
    _deploy(playground, "eve", "billing", ("billing-worker:1.12.4", "billing-worker:1.13.0"), detach=True)

    def is_paused() -> bool:
        return update_state(playground.services()["billing_worker"]) == types_pb2.UPDATE_STATE_PAUSED

    def memory_kills() -> int:
        return sum("memory" in task.status.error for task in playground.tasks("shop_cart"))

    wait_for(is_paused, "the update to pause", 120)
    wait_for(lambda: memory_kills() >= 3, "three memory kills", 300)


def build_images(playground: Playground) -> None:
    """Builds the `IMAGES`, which only pretend to work."""
    context = playground.folder / "demo"
    context.mkdir()
    shutil.copy(DEMO / "app", context)
    for image, settings in IMAGES.items():
        style, memory, work = settings.split()
        (context / "Dockerfile").write_text(
            f'FROM test:1\nCOPY app /bin/app\nENV STYLE={style} MEMORY={memory} WORK={work}\nCMD ["app"]\n'
        )
        playground.orch("image", "build", "--tag", image, str(context))


def _deploy(
    playground: Playground, user: str, stack: str, edit: tuple[str, str] = ("", ""), *, detach: bool = False
) -> None:
    node = playground.objects(types_pb2.OBJECT_KIND_NODE)[0].node
    most_gib = node.description.resources.memory_bytes // 2**31 + 1
    text = (DEMO / f"{stack}.yml").read_text().replace(*edit).replace("${MOST_OF_A_NODE}", f"{most_gib}G")
    env = environment(playground, user) | {"PAYMENT_KEY": "not a real key"}
    options = ["--detach"] if detach else []
    playground.orch("deploy", "--stack", stack, *options, playground.file(text), env=env, limit_s=300)
