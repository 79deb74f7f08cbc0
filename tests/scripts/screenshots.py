"""Takes pictures of every view of the web UI, at 1440 and 390 pixels, light and dark. Needs root.

    .venv/bin/python tests/scripts/screenshots.py OUTDIR                   build a cluster, take all, remove it
    .venv/bin/python tests/scripts/screenshots.py OUTDIR --hold &          keep the cluster, for at most two hours
    .venv/bin/python tests/scripts/screenshots.py OUTDIR --only 'overview-1440'   retake some from the held cluster
    .venv/bin/python tests/scripts/screenshots.py OUTDIR --stop            remove the held cluster

Pictures are named VIEW-WIDTH-THEME.png. A retake serves the web UI from the working tree, so it shows your edits.
After a change to the API, build a new cluster.
The charts fill as the cluster ages.
"""

import argparse
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[0] = str(TESTS)

from playwright.sync_api import Error  # noqa: E402

from support.cluster.playground_driver import Playground, unique_subnet  # noqa: E402
from support.cluster.shared_playgrounds import build_test_image  # noqa: E402
from support.web import demo_cluster  # noqa: E402
from support.web.browser import VARIANTS, running_browser  # noqa: E402
from support.web.views import VIEWS, Visitor  # noqa: E402

HOLD_S = 2 * 3600


def take_pictures(playground: Playground, arguments: argparse.Namespace) -> int:
    """Takes the selected pictures, and prints what is wrong with them. Returns the exit status."""
    status = 0
    with running_browser() as browser, ExitStack() as stack:
        visitor = Visitor(playground, browser, stack, arguments.scale)
        for view in VIEWS:
            if not (variants := [name for name in VARIANTS if re.search(arguments.only, f"{view.name}-{name}")]):
                continue
            faults = []
            try:
                with visitor.showing(view) as tab:
                    faults = tab.faults
                    for variant in tab.variants(variants):
                        path = arguments.outdir / f"{view.name}-{variant}.png"
                        tab.page.screenshot(path=path, full_page=not tab.role("dialog").count())
                        faults += [f"{variant}: {flaw}" for flaw in tab.flaws()] if arguments.check else []
            except (Error, AssertionError) as error:
                faults.append(str(error)[:400])
            print(view.name, *faults, sep="\n  ", flush=True)
            status |= bool(faults)
    return status


def demo_playground(pid: int, subnet: str, folder: str) -> Playground:
    return Playground(f"demo-{pid}", subnet, Path(folder), demo_cluster.MANAGERS, demo_cluster.WORKERS)


def build_and_take(arguments: argparse.Namespace, record: Path) -> int:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        playground = demo_playground(os.getpid(), unique_subnet(0), folder)
        stack.callback(playground.down)
        playground.up()
        build_test_image(playground, Path(shutil.which("busybox") or "busybox"))
        demo_cluster.populate(playground)
        demo_cluster.disturb(playground)
        if arguments.hold:
            stack.callback(record.unlink)
            record.write_text(f"{os.getpid()} {playground.subnet} {folder}")
            print(
                f"The cluster is ready: nsenter -t {os.getpid()} -n -m, then ORCH_PLAYGROUND={playground.name}",
                flush=True,
            )
        status = take_pictures(playground, arguments)
        time.sleep(HOLD_S if arguments.hold else 0)
        return status


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("outdir", type=lambda text: Path(text).resolve())
    parser.add_argument("--only", default="", metavar="PATTERN", help="a regular expression for the pictures' names")
    parser.add_argument("--scale", type=float, default=1, help="pixels in the picture for each pixel of the page")
    parser.add_argument("--check", action="store_true", help="also report what axe-core finds, and overflow")
    parser.add_argument("--hold", action="store_true", help="keep the cluster for retakes")
    parser.add_argument("--stop", action="store_true", help="remove the held cluster")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    arguments.outdir.mkdir(parents=True, exist_ok=True)
    record, held = arguments.outdir / "held-cluster", []
    with suppress(FileNotFoundError):
        fields = record.read_text().split()
        held = fields if b"screenshots.py" in Path(f"/proc/{fields[0]}/cmdline").read_bytes() else []
    if arguments.stop:
        if held:
            os.kill(int(held[0]), signal.SIGTERM)
        return 0
    if not arguments.isolated:
        enter = ["nsenter", f"--target={held[0]}", "--net", "--mount"] if held else [str(TESTS / "isolated.sh")]
        again = [sys.executable, str(Path(__file__).resolve()), *sys.argv[1:], "--isolated"]
        os.execvp(enter[0], [*enter, "env", f"--chdir={Path.cwd()}", *again])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    if held:
        return take_pictures(demo_playground(int(held[0]), *held[1:]), arguments)
    return build_and_take(arguments, record)


if __name__ == "__main__":
    sys.exit(main())
