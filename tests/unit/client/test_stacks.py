"""Stacks and services as a Python program uses them."""

import asyncio
import io
import pickle
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import orch
from orch_proto.objects_pb2 import RolloutUpdate
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, OBJECT_KIND_STACK
from support.cli.fake_control import FakeControl, serving
from support.cli.running import STACK, all_run, one_crashes


def with_shop(directory: Path, fake: FakeControl, scenario: Callable[[orch.Client], Awaitable[None]]) -> None:
    """Deploys the stack ``shop``, runs a scenario, and checks that the client leaves no asyncio task behind."""

    async def main() -> None:
        async with serving(directory, fake) as host, orch.connect(host) as cluster:
            await cluster.stacks.deploy(orch.load_stack(io.BytesIO(STACK.encode())))
            await asyncio.gather(*fake.running)
            await scenario(cluster)
            assert not [task for task in asyncio.all_tasks() if "_convergence" in repr(task)]

    asyncio.run(main())


def test_a_name_is_enough_to_wait(tmp_path: Path) -> None:
    """Only the last value has an outcome, and it lists every service of the stack."""

    async def scenario(cluster: orch.Client) -> None:
        *earlier, last = [progress async for progress in cluster.stacks.wait("shop")]
        assert {progress.outcome for progress in earlier} == {None}
        assert last.outcome is orch.Outcome.CONVERGED
        assert [(service.name, service.running) for service in last.services] == [("shop_db", 1), ("shop_web", 2)]
        assert len((await cluster.services.wait_converged("shop_web")).services) == 1

    with_shop(tmp_path, FakeControl(on_apply=all_run), scenario)


def test_what_does_not_exist_does_not_converge(tmp_path: Path) -> None:
    """Waiting for an unknown or removed stack or service is an error."""
    fake = FakeControl(on_apply=all_run)

    async def scenario(cluster: orch.Client) -> None:
        fake.objects[OBJECT_KIND_STACK]["stack1"].pending_delete = True
        fake.objects[OBJECT_KIND_SERVICE]["id-shop_web"].pending_delete = True
        for name in ("blog", "shop"):
            with pytest.raises(orch.NotFound):
                await cluster.stacks.wait_converged(name)
            with pytest.raises(orch.NotFound):
                await cluster.services.wait_converged(f"{name}_web")

    with_shop(tmp_path, fake, scenario)


def test_a_timeout_is_an_error_with_the_outcome(tmp_path: Path) -> None:
    """The awaitable form raises an error unless the stack has converged."""

    async def scenario(cluster: orch.Client) -> None:
        with pytest.raises(orch.NotConvergedError, match="the stack shop did not converge") as caught:
            await cluster.stacks.wait_converged("shop", timeout_s=0.2)
        assert caught.value.progress.outcome is orch.Outcome.TIMED_OUT

    with_shop(tmp_path, FakeControl(on_apply=one_crashes), scenario)


def test_a_rollback_of_the_latest_release_is_reported_later(tmp_path: Path) -> None:
    """A client that starts to wait after the rollback learns of it, unless the stack was deployed again since."""
    fake = FakeControl(on_apply=all_run)

    async def scenario(cluster: orch.Client) -> None:
        status = fake.objects[OBJECT_KIND_SERVICE]["id-shop_web"].rollout.update
        status.kind, status.completed_at_unix_ms = RolloutUpdate.KIND_ROLLBACK, 2000
        for deployed_at_unix_ms, outcome in ((1000, orch.Outcome.ROLLED_BACK), (3000, orch.Outcome.CONVERGED)):
            fake.objects[OBJECT_KIND_STACK]["stack1"].current.deployed_at_unix_ms = deployed_at_unix_ms
            assert [progress.outcome async for progress in cluster.stacks.wait("shop")][-1] is outcome
        await cluster.services.wait_converged("shop_web", since_unix_ms=1000, rolling_back=True)
        with pytest.raises(orch.NotConvergedError, match="rolled back"):
            await cluster.services.wait_converged("shop_web", since_unix_ms=1000)

    with_shop(tmp_path, fake, scenario)


def test_a_bad_file_is_an_orch_error_with_its_problems(tmp_path: Path) -> None:
    """The message and the attribute both say where the mistake is."""
    (tmp_path / "stack.yml").write_text("services:\n  web: {image: x, foo: 1}\n")
    with pytest.raises(orch.OrchError, match=r"stack\.yml:2: services\.web\.foo") as caught:
        orch.load_stack(tmp_path / "stack.yml")
    assert isinstance(caught.value, orch.StackFileError)
    assert [problem.path for problem in caught.value.problems] == ["services.web.foo"]


def test_a_string_is_not_a_list_of_profiles() -> None:
    """Its letters would select no profile, and a deploy that prunes would remove the profile's services."""
    with pytest.raises(orch.InvalidArgument, match="profiles: expected a list"):
        orch.load_stack(io.BytesIO(STACK.encode()), profiles="debug")
    with pytest.raises(orch.InvalidArgument, match="env_files: expected a list"):
        orch.load_stack(io.BytesIO(STACK.encode()), env_files=".env")


def test_errors_can_be_sent_to_another_process() -> None:
    """A process pool pickles the errors of its workers, which keeps their message and attributes."""
    for error in (
        orch.NotFound("what", "why", "advice"),
        orch.StackFileError([orch.Problem(None, "services", "is empty")]),
        orch.NotConvergedError("what", "advice", orch.Progress([], outcome=orch.Outcome.FAILED)),
    ):
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
