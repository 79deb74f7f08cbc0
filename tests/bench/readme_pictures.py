"""Makes the README's screenshot and its recording of a rollback, from a real cluster. Needs root.

    tests/isolated.sh .venv/bin/python tests/bench/readme_pictures.py docs/images

The containers only pretend to be a shop, but the requests, the figures and orch's output are real.
"""

import html
import http.client
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])

from support.cluster.playground_driver import ORCH, Playground, unique_subnet  # noqa: E402
from support.cluster.shared_playgrounds import build_test_image  # noqa: E402
from support.web.browser import running_browser  # noqa: E402
from support.web.demo_cluster import build_images  # noqa: E402
from support.web.users import add_user, environment  # noqa: E402
from support.web.views import View, Visitor  # noqa: E402

STACKS = {
    "shop": """
        services:
          web:
            image: shop-web:${VERSION:-2.15.0}
            deploy: {replicas: 3}
            x-orch: {routes: [{host: shop.example.com, port: 8000}]}
          api:
            image: shop-api:2.15.0
            deploy: {replicas: 4}
            x-orch: {routes: [{host: api.example.com, port: 8000}]}
          cache: {image: "redis:8.2"}
          db: {image: "postgres:17.6", volumes: ["data:/data"]}
        volumes: {data: }
    """,
    "billing": """
        services:
          api:
            image: billing-api:1.12.4
            deploy: {replicas: 2}
            x-orch: {routes: [{host: billing.example.com, port: 8000}]}
          worker: {image: "billing-worker:1.12.4", deploy: {replicas: 2}}
    """,
    "monitor": """
        services:
          exporter: {image: "node-exporter:1.9.1", deploy: {mode: global}}
          grafana:
            image: grafana:12.1.1
            x-orch: {routes: [{host: grafana.example.com, port: 3000}]}
          prometheus: {image: "prometheus:3.5.0"}
    """,
}
#: The pause between the requests to each domain.
PAUSES_S = {"shop.example.com": 0.02, "api.example.com": 0.05, "billing.example.com": 0.2, "grafana.example.com": 1}
#: How long the web UI collects figures before the screenshot.
WARM_UP_S = 75
COLUMNS, COLUMN_PX, LINE_PX, MARGIN_PX = 124, 7.9, 19, 16
#: How long the recording shows its last frame before it starts again.
LAST_FRAME_S = 12


@contextmanager
def visitors(playground: Playground, host: str) -> Iterator[Counter[str]]:
    """Requests a domain from each node in turn during the block, and counts the `ok` and the `failed` requests."""
    tls = ssl.create_default_context(cadata=playground.orch("route", "ca").stdout)
    counts, is_over = Counter[str](), threading.Event()

    def is_served(address: str) -> bool:
        connection = http.client.HTTPConnection(host)
        try:
            connection.sock = tls.wrap_socket(socket.create_connection((address, 443), 30), server_hostname=host)
            connection.request("GET", "/etc/hostname")  # The stand-in serves its root directory.
            return connection.getresponse().status == http.HTTPStatus.OK
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    def visit() -> None:
        while not is_over.wait(PAUSES_S[host]):
            node = playground.nodes[counts.total() % len(playground.nodes)]
            counts["ok" if is_served(str(node.address)) else "failed"] += 1

    thread = threading.Thread(target=visit)
    thread.start()
    try:
        yield counts
    finally:
        is_over.set()
        thread.join()


def take_screenshot(playground: Playground, file: Path) -> None:
    with ExitStack() as stack:
        for host in PAUSES_S:
            stack.enter_context(visitors(playground, host))
        visitor = Visitor(playground, stack.enter_context(running_browser()), stack, scale=1.5)
        with visitor.showing(View("overview")) as tab:
            tab.page.set_viewport_size({"width": 1280, "height": 400})
            tab.page.wait_for_timeout(WARM_UP_S * 1000)
            playground.orch("status")  # It fails unless all is well.
            tab.page.screenshot(path=file, full_page=True)


def record_rollback(playground: Playground, project: Path) -> list[tuple[float, str]]:
    """Deploys a version that crashes, and returns the lines of the terminal, each with its time in seconds."""
    playground.orch("image", "tag", "billing-worker:1.13.0", "shop-web:2.16.0")
    env = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}", "VERSION": "2.16.0"}
    lines, started_s = [(0.0, "$ VERSION=2.16.0 orch deploy")], time.monotonic()
    with (
        visitors(playground, "shop.example.com") as counts,
        subprocess.Popen(
            [ORCH, "deploy"], cwd=project, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as deploy,
    ):
        assert deploy.stdout is not None
        lines += [(time.monotonic() - started_s, line.rstrip()) for line in deploy.stdout]
    assert deploy.returncode == 3, f"the deploy was not rolled back: {lines}"
    summary = f"# Meanwhile, shop.example.com answered {counts['ok']} requests, and {counts['failed']} failed."
    return [*lines, (time.monotonic() - started_s + 1, summary)]


def animate(lines: list[tuple[float, str]]) -> str:
    """Returns an SVG image of a terminal in which the lines appear at their times. GitHub plays it without a script."""
    rows = [(at_s, row, line[:1]) for at_s, line in lines for row in textwrap.wrap(line, COLUMNS)]
    duration_s = rows[-1][0] + LAST_FRAME_S
    width, height = round(COLUMNS * COLUMN_PX) + 2 * MARGIN_PX, len(rows) * LINE_PX + 2 * MARGIN_PX
    styles, texts = [], []
    for number, (at_s, row, first) in enumerate(rows):
        colour = {"$": "#79c0ff", "#": "#7ee787"}.get(first, "#e6edf3")
        styles.append(f"@keyframes r{number} {{ 0% {{ opacity: 0 }} {at_s / duration_s:.1%} {{ opacity: 1 }} }}")
        position = f'x="{MARGIN_PX}" y="{MARGIN_PX + (number + 0.75) * LINE_PX}"'
        texts.append(f'<text {position} fill="{colour}" style="animation-name: r{number}">{html.escape(row)}</text>')
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img">',
            "<title>A failed deploy rolls itself back</title>",
            "<style>",
            # The negative delay starts the loop on its last frame, so that the picture is never empty at first sight.
            "text { font: 13px monospace; white-space: pre }",
            f"text {{ animation: {duration_s:.1f}s step-end {4 - duration_s:.1f}s infinite }}",
            "@media (prefers-reduced-motion) { text { animation-duration: 0s } }",
            *styles,
            "</style>",
            f'<rect width="{width}" height="{height}" rx="8" fill="#0d1117"/>',
            *texts,
            "</svg>\n",
        ]
    )


def main(directory: Path) -> None:
    os.environ["ORCH_ACME_DIRECTORY"] = "off"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        playground = Playground(f"readme-{os.getpid()}", unique_subnet(0), Path(folder), managers=3)
        stack.callback(playground.down)
        playground.up()
        build_test_image(playground, Path(shutil.which("busybox") or "busybox"))
        build_images(playground)
        playground.orch("cluster", "update", "--name", "production")
        add_user(playground, "dave", "--role=admin")
        for name, text in STACKS.items():
            file = Path(folder, name, "compose.yaml")
            file.parent.mkdir()
            file.write_text(textwrap.dedent(text))
            playground.orch("deploy", str(file), env=environment(playground, "dave"), limit_s=300)
        take_screenshot(playground, directory / "overview.png")
        (directory / "rollback.svg").write_text(animate(record_rollback(playground, Path(folder, "shop"))))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
