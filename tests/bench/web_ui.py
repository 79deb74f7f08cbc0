"""Measures the web UI of a large cluster: a real manager, gateway and Chromium, and simulated nodes.

It prints the time to the first view, the time from a write to the DOM, the browser's CPU for each change that it draws,
and the CPU of the gateway and of the leader with 0, 1 and 20 open pages. One page is Chromium's, and the others are
WebSocket clients that make the calls of the overview. With --hold, it only serves the web UI until it is interrupted.
"""

import argparse
import asyncio
import gc
import itertools
import os
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
from playwright.async_api import Browser, CDPSession, Page, async_playwright

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import orch
from orch_model.labels import NAMESPACE_LABEL
from orch_playground.web_ui import web_ui_command
from orch_proto import specs_pb2 as specs
from orch_proto.control_pb2 import ApplyStackRequest
from orch_support.cancellation import TaskGroup
from support.simulation.many_nodes import MIB, STEP_MS, SimulatedCluster, cpu_s
from support.web.browser import find_chromium

REPLICAS, SERVICES_PER_STACK = 20, 5
CHROMIUM_OPTIONS = [
    *(f"--disable-{name}" for name in ("background-networking", "component-update", "sync", "quic", "gpu")),
    "--no-first-run",
]
#: Counts the messages that change rows, and offers `drawn(test)`: the time of the first frame after which it holds.
PROBE = """
window.changes = 0;
const parse = JSON.parse;
JSON.parse = (text) => {
  const value = parse(text);
  if (value?.data?.tasks || value?.data?.now && value.data.services) window.changes += 1;
  return value;
};
window.drawn = (test) => new Promise((resolve) => {
  const observer = new MutationObserver(() => {
    if (!test()) return;
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => resolve(Date.now())));
  });
  observer.observe(document, {subtree: true, childList: true, characterData: true});
});
window.firstView = drawn(() => document.querySelector(".overview .row:not(.heads)"))
  .then((at) => at - performance.timeOrigin);
"""


def stack(number: int) -> specs.StackSpec:
    """Returns a stack with a network and services of an ordinary size."""
    spec = specs.StackSpec(name=f"team{number}")
    spec.networks.add().annotations.name = f"{spec.name}_default"
    for index in range(SERVICES_PER_STACK):
        service = spec.services.add()
        service.annotations.name, service.mode.replicated.replicas = f"{spec.name}_web{index}", REPLICAS
        service.task.container.image, service.task.resources.limits.memory_bytes = f"web:1.{number}", 384 * MIB
        service.task.container.env.extend(f"SETTING_{count:04}={'x' * 35}" for count in range(20))
        service.annotations.labels[NAMESPACE_LABEL] = spec.name
        service.task.networks.add(target=f"{spec.name}_default")
    spec.services[0].endpoint.ports.add(target_port=80, published_port=8000 + number)
    return spec


class Bench:
    """The measurements, on a cluster that is deployed and a page that is served."""

    def __init__(self, cluster: SimulatedCluster, client: orch.Client, url: str, gateway_pid: int) -> None:
        self.cluster, self.client, self.url, self.gateway_pid = cluster, client, url, gateway_pid

    async def link(self) -> str:
        return f"{self.url}/#code={await self.client.web_ui.issue_code()}"

    async def open_page(self, browser: Browser) -> tuple[Page, float]:
        """Signs in with an empty cache. Returns the page, and the milliseconds until it showed the overview."""
        page = await browser.new_page(viewport={"width": 1440, "height": 900})
        page.on("pageerror", lambda error: print("error in the web UI:", error))
        await page.add_init_script(PROBE)
        await page.goto(await self.link())
        async with asyncio.timeout(60):
            return page, await page.evaluate("firstView")

    async def follow_overview(self, http: aiohttp.ClientSession, token: str) -> None:
        """Acts as a page that shows the overview."""
        async with http.ws_connect(f"{self.url}/socket", compress=15, max_msg_size=0) as connection:
            await connection.send_json({"token": token})
            await connection.receive()
            for number, name in enumerate(("state", "usage"), 1):
                await connection.send_json({"id": number, "call": name})
            async for message in connection:
                assert '"error":' not in message.data[:30], message.data
        raise RuntimeError("the gateway has closed a page's connection")

    async def latency_ms(self, page: Page, tasks: int, extra: int) -> float:
        """Scales a service, and returns how long it took from before the write until the web UI had drawn it."""
        test = f"document.querySelector('.head p').textContent.includes('of {tasks + extra} tasks')"
        await page.evaluate(f"void (window.next = drawn(() => {test}))")
        began_ms = time.time() * 1000
        await self.client.services.scale("team0_web0", REPLICAS + extra)
        async with asyncio.timeout(30):
            return float(await page.evaluate("next")) - began_ms

    async def change_steadily(self, per_s: float) -> None:
        """Scales five services up and down. Each write starts or stops a task, which takes several more."""
        for count in itertools.count():
            began_s = time.monotonic()
            await self.client.services.scale(f"team1_web{count % 5}", REPLICAS + 1 - count // 5 % 2)
            await asyncio.sleep(began_s + 1 / per_s - time.monotonic())

    async def report_load(self, name: str, seconds: float, page: Page | None = None) -> None:
        def counters() -> tuple[float, float, int]:
            return cpu_s(self.gateway_pid), cpu_s(self.cluster.pid), self.cluster.nodes[0].usage_calls

        await asyncio.sleep(2)
        async with drawing(page, name) if page else AsyncExitStack():
            before = counters()
            await asyncio.sleep(seconds)
            gateway, leader, calls = (now - then for now, then in zip(counters(), before, strict=True))
            print(f"{name:28} gateway {gateway / seconds:.1%}, leader {leader / seconds:.1%}; {calls} usage calls")

    async def run(self, browser: Browser, options: argparse.Namespace) -> None:
        times = []
        for _ in range(3):  # each time, the gateway has to load the cluster first
            page, first_view_ms = await self.open_page(browser)
            times.append(f"{first_view_ms:.0f}")
            await asyncio.sleep(0.5)
            await page.context.close()
            await asyncio.sleep(1)
        print(f"{'first view':28} {', '.join(times)} ms")
        changing = asyncio.create_task(self.change_steadily(options.writes))
        await self.report_load("no page, steady changes", options.seconds)
        page, _ = await self.open_page(browser)
        await self.report_load("1 page, steady changes", options.seconds, page)
        token = await page.evaluate("localStorage.getItem('orch-token')")
        async with aiohttp.ClientSession(headers={"Origin": self.url}) as http, TaskGroup() as group:
            others = [group.create_task(self.follow_overview(http, token)) for _ in range(19)]
            await self.report_load("20 pages, steady changes", options.seconds)
            changing.cancel()
            await self.client.services.scale_many({f"team1_web{index}": REPLICAS for index in range(5)})
            await self.report_load("20 pages, no changes", 10)
            await self.measure_changes(page, options.tasks)
            second, first_view_ms = await self.open_page(browser)
            print(f"{'first view beside 20 pages':28} {first_view_ms:.0f} ms")
            await second.context.close()
            for other in others:
                other.cancel()

    async def measure_changes(self, page: Page, tasks: int) -> None:
        latencies = []
        for count in range(10):
            latencies.append(await self.latency_ms(page, tasks, 1 - count % 2))
            await asyncio.sleep(0.1 * count)
        print(f"{'from a write to the DOM':28} median {statistics.median(latencies):.0f}, most {max(latencies):.0f} ms")
        await page.evaluate("for (const button of document.querySelectorAll('.folded button')) button.click()")
        await asyncio.sleep(2)
        async with drawing(page, "50 new tasks, all unfolded"):
            await self.client.services.scale_many(
                {f"team{number}_web{index}": REPLICAS + 5 for number in (0, 1) for index in range(5)}
            )
            await asyncio.sleep(3)


@asynccontextmanager
async def drawing(page: Page, name: str) -> AsyncIterator[None]:
    """Prints the CPU time of the web UI's main thread during the block, divided by the changes that it drew."""

    async def counters(session: CDPSession) -> tuple[float, int]:
        metrics = {item["name"]: item["value"] for item in (await session.send("Performance.getMetrics"))["metrics"]}
        return metrics["TaskDuration"], await page.evaluate("changes")

    session = await page.context.new_cdp_session(page)
    await session.send("Performance.enable", {"timeDomain": "threadTicks"})
    before = await counters(session)
    yield
    spent_s, changes = (now - then for now, then in zip(await counters(session), before, strict=True))
    print(f"{name:28} browser {1000 * spent_s / max(changes, 1):.1f} ms of CPU for each of {changes} changes")
    await session.detach()


async def keep_sampling(cluster: SimulatedCluster) -> None:
    while True:
        await asyncio.sleep((STEP_MS - time.time() * 1000 % STEP_MS + 5) / 1000)
        await cluster.sample(0)


async def hold(bench: Bench) -> None:
    """Serves the web UI while one service keeps running out of memory."""
    print(f"Sign in at {await bench.link()}")
    print(f"For another address: ORCH_HOST=unix://{bench.cluster.socket} orch ui --local")
    while True:
        running = [(node, task) for node in bench.cluster.nodes for task in node.running()]
        for node, task in [(node, task) for node, task in running if task.service_name == "team0_web1"][:1]:
            node.kill(task)
        await asyncio.sleep(20)


async def main(options: argparse.Namespace, directory: Path) -> None:
    cluster = SimulatedCluster(directory, options.nodes)
    host = f"unix://{cluster.socket}"
    async with AsyncExitStack() as resources:
        await resources.enter_async_context(cluster.running())
        async with orch.connect_control(host) as control, asyncio.timeout(600):
            for number in range(options.tasks // (REPLICAS * SERVICES_PER_STACK)):
                await control.ApplyStack(ApplyStackRequest(spec=stack(number)))
            while sum(len(node.running()) for node in cluster.nodes) < options.tasks:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        await cluster.sample(180)
        gc.freeze()
        resources.callback(asyncio.create_task(keep_sampling(cluster)).cancel)
        with socket.create_server(("127.0.0.1", 0)) as listening:
            gateway = await asyncio.create_subprocess_exec(*web_ui_command(f"--host={host}"), stdin=listening.fileno())
            url = f"http://127.0.0.1:{listening.getsockname()[1]}"
        resources.push_async_callback(gateway.wait)
        resources.callback(gateway.kill)
        async with aiohttp.ClientSession() as http, http.get(url):
            print(f"{options.nodes} nodes, {options.tasks} tasks; leader {cluster.pid}, gateway {gateway.pid}")
        bench = Bench(cluster, await resources.enter_async_context(orch.connect(host)), url, gateway.pid)
        if options.hold:
            await hold(bench)
        playwright = await resources.enter_async_context(async_playwright())
        browser = await playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_OPTIONS)
        resources.push_async_callback(browser.close)
        await bench.run(browser, options)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--tasks", type=int, default=2000, help="a multiple of 100, at least 200")
    parser.add_argument("--writes", type=float, default=5, help="writes per second during steady changes")
    parser.add_argument("--seconds", type=float, default=20, help="length of each phase; a multiple of 10")
    parser.add_argument("--hold", action="store_true", help="print an address that signs in, and keep running")
    sys.stdout.reconfigure(line_buffering=True)
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    with tempfile.TemporaryDirectory() as temporary, suppress(KeyboardInterrupt):
        asyncio.run(main(parser.parse_args(), Path(temporary)))
