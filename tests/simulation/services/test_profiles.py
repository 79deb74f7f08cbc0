"""Profiles and Compose's variables never remove or duplicate what runs."""

import io

import orch
from orch_proto.control_pb2 import CHANGE_KIND_REMOVE
from support.simulation.client_harness import (
    client,
    virtual_clocks,  # noqa: F401 -- an automatic fixture
)
from support.simulation.shop_harness import deployed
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
