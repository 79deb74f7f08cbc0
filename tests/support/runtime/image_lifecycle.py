"""Repeats the whole image and container life cycle until this process is killed.

Arguments: a state directory, the runtime's socket, a registry reference, an archive, a build context and a random seed.
"""

import random
import sys
import threading
from pathlib import Path

from orch_builder.builder import Builder
from orch_builder.containers.runner import StepCommand
from orch_builder.containers.runtime_runner import RuntimeStepRunner
from orch_builder.inputs.contexts import BuildContext
from orch_images.layers.snapshots import Snapshots
from orch_images.registry.pull import pull
from orch_images.registry.settings import Settings
from orch_images.store import ImageStore


def build(root: Path, runner: RuntimeStepRunner, context: Path) -> None:
    """Builds a context, sometimes with the cache."""
    builder = Builder(ImageStore(root / "images", durable=False), runner, secrets_dir=root / "secrets")
    dockerfile = (context / "Dockerfile").read_text()
    no_cache = random.Random().random() < 0.5
    builder.build(BuildContext(context), dockerfile, tags=["built"], secrets={"s": b"geheim"}.get, no_cache=no_cache)


def main() -> None:
    """Starts at a random stage of the cycle and prints each stage's name before running it."""
    directory, socket, name, archive, context, seed = sys.argv[1:]
    root = Path(directory)
    store = ImageStore(root / "images", durable=False)
    snapshots = Snapshots(root / "snapshots")
    runner = RuntimeStepRunner(socket)

    def run_container() -> None:
        for image in store.list():
            upper, work = snapshots.prepare("task")
            runner.run(
                StepCommand(store.lower_dirs(image), upper, work, ("/bin/busybox", "sleep", "0.05"), (), "/", ""), print
            )
            snapshots.remove("task")

    def remove_all() -> None:
        for image in store.list():
            store.remove(image.id, in_use=(), force=True)

    stages = (
        ("pull", lambda: pull(store, name, lambda _text: None, Settings())),
        ("load", lambda: store.load(Path(archive))),
        ("build", lambda: build(root, runner, Path(context))),
        ("run", run_container),
        ("remove", remove_all),
    )
    at = random.Random(int(seed)).randrange(len(stages))
    print("begun", flush=True)
    never = threading.Event()
    while not never.is_set():
        stage, work = stages[at % len(stages)]
        print(stage, flush=True)
        work()
        at += 1


if __name__ == "__main__":
    main()
