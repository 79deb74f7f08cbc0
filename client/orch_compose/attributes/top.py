"""The tables of Compose attributes at the top level of a file, including networks, volumes, secrets and configs."""

from typing import Final

from orch_compose.attributes.from_settings import VOLUME_X_ORCH
from orch_compose.attributes.service import SERVICE
from orch_compose.schema import (
    EXTENSION,
    LABELS,
    SCALAR,
    STRING_OR_LIST,
    Shape,
    Table,
    accept,
    reject,
    supported,
    warn,
)

NETWORK: Final[Table] = {
    "name": supported(),
    "external": supported(
        SCALAR | Shape.TABLE,
        "must already exist; host and none always do",
        {"name": supported(note="legacy form of `name`")},
    ),
    "driver": supported(note="overlay, macvlan, ipvlan; bridge and default are read as overlay"),
    "driver_opts": supported(
        Shape.PAIRS,
        "mtu; cloud-metadata; overlay: encrypted, on nodes with WireGuard, and the default on public addresses; "
        "macvlan and ipvlan: parent, macvlan_mode, ipvlan_mode",
    ),
    "ipam": supported(
        Shape.TABLE,
        children={
            "driver": supported(note="default"),
            "config": supported(
                Shape.ENTRIES,
                children={
                    "subnet": supported(),
                    "gateway": supported(),
                    "ip_range": supported(),
                    "aux_addresses": supported(Shape.PAIRS, "never allocated"),
                },
            ),
            "options": warn("the default IPAM driver takes no options"),
        },
    ),
    "internal": supported(),
    "attachable": supported(),
    "labels": supported(LABELS),
    "enable_ipv4": supported(note="false: IPv6 only"),
    "enable_ipv6": supported(
        note="implied by an IPv6 subnet in ipam; the default if a node has only an IPv6 default route"
    ),
    "x-": EXTENSION,
}

VOLUME: Final[Table] = {
    "name": supported(),
    "external": supported(
        SCALAR | Shape.TABLE,
        "the stack's name is not added to its name",
        {"name": supported(note="legacy form of `name`")},
    ),
    "driver": supported(note="local; others cause a warning and leave tasks pending, as in Swarm without the plugin"),
    "driver_opts": supported(
        Shape.PAIRS,
        note="type, device and o: NFS, CIFS, tmpfs, block devices, binds; see [volumes.md](volumes.md)",
    ),
    "labels": supported(LABELS),
    "x-orch": supported(Shape.TABLE, "see [x-orch](x-orch.md)", VOLUME_X_ORCH),
    "x-cluster-spec": warn("cluster volumes (CSI) are not part of orch"),
    "x-": EXTENSION,
}

_SECRET_OR_CONFIG: Final[Table] = {
    "name": supported(),
    "file": supported(note="read at deploy time"),
    "environment": supported(note="read from the client's environment"),
    "external": supported(
        SCALAR | Shape.TABLE, "must already exist", {"name": supported(note="legacy form of `name`")}
    ),
    "labels": supported(LABELS),
    "template_driver": supported(
        note='golang, with if but without range: {{.Service.Name}}, {{env "NAME"}}, {{secret "file"}} …'
    ),
    "x-": EXTENSION,
}
SECRET: Final[Table] = {
    **_SECRET_OR_CONFIG,
    "driver": reject("secrets live in the cluster's own store"),
    "driver_opts": reject("secrets live in the cluster's own store"),
}
CONFIG: Final[Table] = {**_SECRET_OR_CONFIG, "content": supported(note="variables are interpolated")}

TOP: Final[Table] = {
    "version": accept("all versions are treated the same", SCALAR),
    "name": supported(note="the stack's name; --stack wins"),
    "services": supported(Shape.NAMED, children=SERVICE),
    "networks": supported(Shape.NAMED, children=NETWORK),
    "volumes": supported(Shape.NAMED, children=VOLUME),
    "secrets": supported(Shape.NAMED, children=SECRET),
    "configs": supported(Shape.NAMED, children=CONFIG),
    "include": supported(
        Shape.LIST | Shape.ENTRIES,
        "local files, each with its own directory and .env",
        {
            "path": supported(STRING_OR_LIST, "several files are merged"),
            "project_directory": supported(note="default: the directory of the first path"),
            "env_file": supported(STRING_OR_LIST, "default: .env in the project directory"),
        },
    ),
    "models": reject("models are not part of orch"),
    "x-": EXTENSION,
}
