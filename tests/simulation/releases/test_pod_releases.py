"""A pod has one rollout, whichever member changes or fails."""

import asyncio

import pytest

from support.simulation.client_harness import virtual_clocks  # noqa: F401
from support.simulation.releases.pod_harness import CANARY, CHECKED, Pods, entry, side, simulated, web

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_clocks")]


@simulated
async def test_a_sidecar_alone_stops_at_the_canary(world: Pods) -> None:
    """Scaling, healing and a second deploy keep the pairs, and a command on the sidecar steers the pod."""
    await world.release(web=web(1) | CANARY, side=side(1))
    assert await world.release(web=web(1) | CANARY, side=side(2)) == "canary"
    await world.command("scale", "web", 4)
    world.nodes[1].lose_power()
    await asyncio.sleep(60)
    assert world.pods == ["11", "11", "11", "12"]
    assert await world.release(web=web(3) | CANARY, side=side(2)) == "canary"
    assert world.pods == ["11", "11", "32"]
    await world.api.services.pause("shop_side")
    assert (await world.api.services.get("shop_web")).rollout.update.paused_by
    assert await world.command("resume", "side") == "canary"
    assert await world.command("promote", "side") == "done"
    assert world.pods == ["32"] * 3
    assert await world.command("rollback", "side") == "done"
    assert world.pods == ["11"] * 3


@simulated
async def test_the_old_file_withdraws_an_additional_canary(world: Pods) -> None:
    """The stable pod never restarts."""
    site = web(1, replicas=1) | CANARY
    await world.release(web=site, side=side(1))
    before = set(world.processes)
    assert await world.release(web=site, side=side(2)) == "canary"
    assert world.pods == ["11", "12"]
    assert await world.release(web=site, side=side(1)) == "done"
    assert set(world.processes) == before


@simulated
async def test_a_rollback_undoes_only_the_last_release(world: Pods) -> None:
    """The sidecar keeps its earlier change, also in a global pod."""
    for site, sidecar in ((1, 1), (1, 2), (3, 2)):
        assert await world.release(web=web(site, mode="global"), side=side(sidecar)) == "done"
    assert await world.command("rollback", "side") == "done"
    assert world.pods == ["12"] * 3


@simulated
async def test_a_late_crash_of_the_sidecar_rolls_back_the_pod(world: Pods) -> None:
    """It costs no pod, although the main service is healthy."""
    await world.release(web=web(1, action="rollback"), side=side(1))
    before = set(world.processes)
    assert await world.release(web=web(2, action="rollback"), side=side(2, "crashes late")) == "failed"
    assert world.pods == ["11"] * 3
    assert set(world.processes) == before


@simulated
async def test_no_member_becomes_stable_alone(world: Pods) -> None:
    """After two broken sidecars that the rollout has passed over, a rollback finds the pod that worked."""
    await world.release(web=web(1), side=side(1))
    for release in (2, 3):
        assert await world.release(web=web(release, action="continue"), side=side(release, "crashes late")) == "failed"
    assert await world.command("rollback", "web") == "done"
    assert world.pods == ["11"] * 3


@simulated
async def test_a_failing_release_neither_adds_nor_removes_a_sidecar(world: Pods) -> None:
    """The stable pods stay as they are, until a release succeeds."""
    await world.release(web=web(1), side=side(1))
    before = set(world.processes)
    assert await world.release(web=web(2, action="rollback"), other=side(2, "crashes") | CHECKED) == "failed"
    assert set(world.processes) == before
    assert await world.release(web=web(2), other=side(3)) == "done"
    assert world.pods == ["23"] * 3


@simulated
async def test_the_pod_waits_for_what_any_member_needs(world: Pods) -> None:
    """Dependencies between members, and a migration that needs the pod, cause no deadlock."""
    job = {"deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}, "depends_on": ["web"]}
    needs = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    steps = ((1, "completes", "done", "111"), (2, "fails", "failed", "111"), (3, "completes", "done", "333"))
    for release, program, status, pod in steps:
        sidecars = {"side": side(release) | needs, "other": side(release) | {"depends_on": ["side"]}}
        migration = entry("migration", release, program) | job
        assert await world.release(web=web(release), migrate=migration, **sidecars) == status
        assert world.pods == [pod] * 3


@simulated
async def test_a_restart_of_a_sidecar_replaces_the_pods(world: Pods) -> None:
    """It does not stop at the canary."""
    await world.release(web=web(1) | CANARY, side=side(1))
    before = set(world.processes)
    assert await world.command("restart", "side") == "done"
    assert before.isdisjoint(world.processes)
    assert world.pods == ["11"] * 3


@simulated
async def test_a_new_constraint_of_a_sidecar_costs_no_pod(world: Pods) -> None:
    """One that all nodes meet applies in place, and one that none meets fails the rollout."""
    restarted = side(1) | {"restart": "always"}  # Otherwise, adding `deploy` would also change the restart policy.
    await world.release(web=web(1), side=restarted)
    staying = set(world.processes)
    for constraint, status in (("node.hostname != node9", "done"), ("node.labels.disk == ssd", "failed")):
        sidecar = restarted | {"deploy": {"placement": {"constraints": [constraint]}}}
        assert await world.release(web=web(1), side=sidecar) == status
        assert world.pods == ["11"] * 3
        assert staying <= set(world.processes)


@simulated
async def test_a_rollback_removes_the_sidecar_that_the_new_revision_added(world: Pods) -> None:
    """The stable pods keep running, also if a second deploy has changed that sidecar."""
    await world.release(web=web(1))
    before = set(world.processes)
    for releases in ((2,), (3, 4)):
        for release in releases:
            assert await world.release(web=web(release), side=side(release, "crashes") | CHECKED) == "failed"
        assert await world.command("rollback", "web") == "done"
        assert set(world.processes) == before
        history = await world.history()
        assert history[max(history)] == "succeeded"
        assert len((await world.api.stacks.history("shop"))[0].spec.services) == 1
        assert len(await world.api.services.list()) == 1


@simulated
async def test_an_added_sidecar_stays_in_the_canary(world: Pods) -> None:
    """A further change does not make its first revision stable."""
    await world.release(web=web(1) | CANARY, side=side(1))
    for release in (2, 3):
        assert await world.release(web=web(release) | CANARY, side=side(1), other=side(release)) == "canary"
    assert world.pods == ["11", "11", "331"]
    assert await world.command("rollback", "side") == "done"
    assert world.pods == ["11"] * 3


@simulated
async def test_an_automatic_rollback_leaves_an_added_sidecar_pending_removal(world: Pods) -> None:
    """It keeps its logs and hinders no command. The next deploy tries it again, or removes it."""
    await world.release(web=web(1))
    for _ in range(2):
        world.facts.started.clear()
        assert await world.release(web=web(2, action="rollback"), side=side(2, "crashes") | CHECKED) == "failed"
        assert [each.role for each in world.facts.started if each.release == 2] == ["site", "sidecar"]
        assert await world.command("scale", "web", 4) == "done"
        assert (await world.api.services.get("shop_side")).is_pending_removal
    assert await world.release(web=web(2)) == "done"
    assert world.pods == ["2"] * 3
    assert len(await world.api.services.list()) == 1


@simulated
async def test_an_update_takes_back_an_added_sidecar(world: Pods) -> None:
    """The repaired sidecar joins the pods, and is not removed when they succeed."""
    await world.release(web=web(1))
    await world.release(web=web(2, action="rollback"), side=side(2, "crashes") | CHECKED)
    sidecar = await world.api.services.get("shop_side")
    environment = sidecar.spec.task.container.env
    environment[:] = [each.replace("crashes", "good") for each in environment]
    await world.api.services.update(sidecar, sidecar.spec)
    await world.settle()
    assert world.pods == ["12"] * 3
    assert not (await world.api.services.get("shop_side")).is_pending_removal
