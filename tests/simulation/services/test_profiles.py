"""Profiles and Compose's variables never remove or duplicate what runs."""

import io
from pathlib import Path

import pytest

import orch
from orch_proto.control_pb2 import CHANGE_KIND_REMOVE
from support.simulation.client_rig import (
    client,
    virtual_clocks,  # noqa: F401 -- an automatic fixture
)
from support.simulation.shop_rig import deployed, shop
from support.simulation.virtual_time import run

STACK = b"""
name: shop
networks: {private: {}}
services:
  web: {image: web}
  backup: {image: backup, profiles: [production], networks: [private]}
"""


def test_prune_keeps_the_services_of_inactive_profiles() -> None:
    """As with Compose's --remove-orphans, only what is not in the file is removed."""
    everything = orch.load_stack(io.BytesIO(STACK + b"  old: {image: old}"), profiles=["production"])
    without_profile = orch.load_stack(io.BytesIO(STACK), environment={})

    async def scenario() -> None:
        async with deployed(everything.spec) as cluster:
            for call in (client(cluster).stacks.plan, client(cluster).stacks.deploy):
                result = await call(without_profile, prune=True)
                assert [item.name for item in result.changes if item.change == CHANGE_KIND_REMOVE] == ["shop_old"]
                assert "orch service rm shop_backup" in "".join(result.warnings)

    run(scenario())


def test_a_variable_does_not_rename_a_running_stack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """0.1.0 ignored COMPOSE_ENV_FILES. The same command must not start a second stack with empty volumes."""
    monkeypatch.chdir(tmp_path)
    Path("shop.yml").write_text("services: {web: {image: web}}")
    Path("live.env").write_text("COMPOSE_PROJECT_NAME=live")
    environment = {"COMPOSE_ENV_FILES": "live.env"}
    renamed = orch.load_stack("shop.yml", environment=environment)

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            stacks = client(cluster).stacks
            with pytest.raises(orch.FailedPrecondition, match="--stack shop"):
                await stacks.deploy(renamed)
            await stacks.deploy(orch.load_stack("shop.yml", name="live", environment=environment))
            assert (await stacks.deploy(renamed)).name == "live"

    run(scenario())
