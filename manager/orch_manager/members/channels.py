"""Dedicated channels for Raft, so that consensus traffic and API calls do not delay each other."""

from collections.abc import Callable

import grpc
import grpc.aio

from orch_raft.transport.client import CHANNEL_OPTIONS
from orch_rpc.addresses import parse_address
from orch_rpc.channels import MANAGER_SERVER_NAME
from orch_rpc.identity import IdentitySource


def consensus_channels(source: IdentitySource) -> Callable[[str], grpc.aio.Channel]:
    """Returns a function that opens a mutual TLS channel to a manager's address.

    Args:
        source: this node's identity, read again for each channel.
    """

    def dial(address: str) -> grpc.aio.Channel:
        identity = source.current()
        identity.check_valid()
        credentials = grpc.ssl_channel_credentials(identity.roots_pem, identity.key_pem, identity.certificate_pem)
        options = [*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", MANAGER_SERVER_NAME)]
        return grpc.aio.secure_channel(str(parse_address(address)), credentials, options=options)

    return dial
