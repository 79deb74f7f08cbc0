"""Changing the settings of a running cluster."""

import asyncio
from pathlib import Path

import pytest

from orch_proto.specs_pb2 import ClusterSpec
from orch_rpc.errors import InvalidArgument
from support.manager.manager_cluster import managers, raises_with

pytestmark = pytest.mark.timeout(60)


def test_cluster_settings_are_validated(tmp_path: Path) -> None:
    """Certificate lifetime, heartbeat period and history can change within limits. Immutable fields cannot."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            node = cluster.nodes[0]
            spec = (await node.info()).cluster.spec
            spec.ca.node_certificate_lifetime_ms = 7_200_000
            spec.dispatcher.heartbeat_period_ms = 2_000
            spec.dispatcher.failover_lease_ms = 60_000
            spec.orchestration.task_history_limit = 0
            assert (await node.update_cluster(spec)).spec == spec
            assert (await node.info()).cluster.spec == spec

            wrong = ClusterSpec()
            wrong.CopyFrom(spec)
            wrong.ca.node_certificate_lifetime_ms = 60_000
            wrong.dispatcher.heartbeat_period_ms = 1
            wrong.dispatcher.failover_lease_ms = 5_000
            with raises_with(InvalidArgument, "lifetime is 1m, but must be at least 1h", "least 500ms", "least 24s"):
                await node.update_cluster(wrong)
            wrong.CopyFrom(spec)
            wrong.autolock = True
            with raises_with(InvalidArgument, "can change this way", "orch cluster update --autolock"):
                await node.update_cluster(wrong)
            assert (await node.info()).cluster.spec == spec

    asyncio.run(scenario())
