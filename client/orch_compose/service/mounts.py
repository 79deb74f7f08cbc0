"""Parses a service's ``volumes``, ``tmpfs``, ``secrets`` and ``configs``."""

import posixpath
from collections.abc import Mapping

from orch_compose.loaded_stack import RelativeMount
from orch_compose.project import Definition, Project
from orch_compose.syntax.nodes import MapNode, Node, ScalarNode
from orch_compose.syntax.report import Report
from orch_compose.syntax.view import MappingView
from orch_model.services.container_settings import SECRETS_DIRECTORY, TMPFS_FLAGS, TMPFS_VALUES, tmpfs_option
from orch_model.volumes.drivers import VOLUME_NAME
from orch_model.volumes.policies import POLICY_LABELS
from orch_model.volumes.short_syntax import PROPAGATIONS, parse_volume
from orch_proto.types_pb2 import (
    MOUNT_TYPE_BIND,
    MOUNT_TYPE_IMAGE,
    MOUNT_TYPE_TMPFS,
    MOUNT_TYPE_VOLUME,
    BindOptions,
    ConfigReference,
    FileTarget,
    ImageMountOptions,
    Mount,
    SecretReference,
    TmpfsOptions,
    VolumeOptions,
)
from orch_support.text import did_you_mean
from orch_support.units import parse_size_bytes


def read_mounts(service: MappingView, key: str, project: Project) -> list[Mount]:
    """Parses a service's ``volumes`` and ``tmpfs`` into mounts. Of mounts with the same target, only one is kept.

    A duplicate target causes a warning. Bind mounts with a relative source are also added to `Project.relative_mounts`.
    """
    mounts: list[Mount] = []
    seen: dict[str, str] = {}
    written: dict[str, Node] = {}
    for node, path in service.items("volumes"):
        if isinstance(node, ScalarNode):
            mount = _read_short_syntax(node, path, project)
        else:
            mount = _read_long_syntax(MappingView(node, path, project.report), project)
        if mount is not None:
            _add(mounts, mount, node, path, seen=seen, project=project)
            written[mount.target] = node
    for mount in mounts:
        node = written[mount.target]
        if mount.type == MOUNT_TYPE_BIND and _has_relative_source(node, project):
            name = f"{project.stack}_{key}"
            project.relative_mounts.append(RelativeMount(name, mount.target, mount.source, mount.read_only, node.mark))
    for node, path in service.items("tmpfs"):
        if isinstance(node, ScalarNode) and node.text:
            mount = _tmpfs(node, path, project)
            if mount is not None:
                _add(mounts, mount, node, path, seen=seen, project=project)
    return mounts


def _has_relative_source(entry: Node, project: Project) -> bool:
    """Returns whether an entry of ``volumes`` has a relative path, or names a volume that binds such a path."""
    if isinstance(entry, ScalarNode):
        name = entry.text.partition(":")[0]
        return entry.was_relative or name.startswith(".") or name in project.relative_volumes
    view = MappingView(entry, "", Report())
    source = view.scalar("source")
    if source is None:
        return False
    return source.is_relative_path if view.text("type") == "bind" else source.text in project.relative_volumes


def _add(mounts: list[Mount], mount: Mount, node: Node, path: str, *, seen: dict[str, str], project: Project) -> None:
    target = posixpath.normpath(mount.target)
    if not mount.target.startswith("/") or target in ("/", "//"):
        project.report.error(
            node.mark,
            path,
            f"the target {mount.target!r} cannot be mounted",
            "it must be an absolute path other than /",
        )
        return
    if target in seen:
        # Of several `volumes` entries for one target, the last wins, as in Compose. But Swarm ignores `tmpfs`, so a
        # tmpfs must never replace an earlier mount and hide a volume.
        keep_first = mount.type == MOUNT_TYPE_TMPFS
        why = f"{path if keep_first else seen[target]} is ignored"
        project.report.warn(node.mark, path, f"the target {target} is used twice", why, "remove one")
        if keep_first:
            return
        mounts[:] = [other for other in mounts if other.target != target]
    seen[target] = path
    mount.target = target
    mounts.append(mount)


def _read_short_syntax(node: ScalarNode, path: str, project: Project) -> Mount | None:
    try:
        form = parse_volume(node.text)
    except ValueError as error:
        project.report.error(node.mark, path, f"{node.text!r} is not a valid volume", str(error))
        return None
    for word in form.unknown:
        project.report.warn(
            node.mark, path, f"the option {word!r} has no effect", "known: ro, rw, nocopy and propagation modes"
        )
    if not form.source:
        return Mount(
            type=MOUNT_TYPE_VOLUME,
            target=form.target,
            read_only=form.read_only,
            volume=VolumeOptions(labels=project.labels({})),
        )
    if form.source[0] in "/.~":
        return Mount(
            type=MOUNT_TYPE_BIND,
            source=project.path(form.source),
            target=form.target,
            read_only=form.read_only,
            bind=BindOptions(propagation=form.propagation, create_on_only_node=True),
        )
    return _named_volume(node, path, form.source, form.target, project, read_only=form.read_only, no_copy=form.no_copy)


def _named_volume(
    node: Node, path: str, source: str, target: str, project: Project, *, read_only: bool, no_copy: bool
) -> Mount | None:
    item = project.volumes.get(source)
    if item is None:
        if "/" in source:
            why = "a volume name cannot contain /"
            hint = f"write ./{source} for a path relative to the stack file"
        elif not VOLUME_NAME.match(source):
            why = "it is not a valid volume name"
            hint = "a path must start with /, ./ or ~/"
        else:
            why = "it is not in the top-level `volumes:`"
            hint = did_you_mean(source, project.volumes) or f"add `volumes: {{{source}: }}` at the top level"
        project.report.error(node.mark, path, f"the volume {source!r} is not defined", why, hint)
        return None
    if source in project.bound_volumes:
        directory, volume_read_only = project.bound_volumes[source]
        return Mount(type=MOUNT_TYPE_BIND, source=directory, target=target, read_only=read_only or volume_read_only)
    project.used_volumes.add(source)
    labels = item.labels if item.external else project.labels(item.labels)
    options = VolumeOptions(no_copy=no_copy, labels=labels, driver=project.volume_drivers.get(source))
    for label in POLICY_LABELS:
        # Policy labels stay out of the mount, so that changing a volume's policy does not replace the tasks.
        options.labels.pop(label, None)
    return Mount(type=MOUNT_TYPE_VOLUME, source=item.name, target=target, read_only=read_only, volume=options)


def _read_long_syntax(view: MappingView, project: Project) -> Mount | None:
    kind = view.choice("type", ("volume", "bind", "tmpfs", "image"), " or not supported as a mount type")
    target = view.text("target")
    source = view.text("source")
    if kind is None or target is None:
        for key in ("type", "target"):
            if not view.has(key):
                view.error(key, f"{key} is missing", "the long syntax requires type and target", f"add {key}:")
        return None
    for other in ("bind", "volume", "tmpfs", "image"):
        if other != kind and view.has(other):
            view.error(other, f"cannot be used with type {kind}", "the options belong to another type", "remove them")
    read_only = view.boolean("read_only") or False
    if kind == "tmpfs":
        if source is not None:
            view.error("source", "a tmpfs has no source", "it starts empty", "remove it")
        options = view.view("tmpfs")
        tmpfs = TmpfsOptions(size_bytes=options.size_bytes("size") or 0, mode=options.octal("mode") or 0)
        return Mount(type=MOUNT_TYPE_TMPFS, target=target, read_only=read_only, tmpfs=tmpfs)
    if kind == "image":
        return _long_image(view, source, target)
    if kind == "bind":
        if source is None:
            view.error("source", "source is missing", "a bind mount needs a host path", "add source:")
            return None
        return _long_bind(view, source, target, project, read_only=read_only)
    return _long_volume(view, source, target, project, read_only=read_only)


def _long_image(view: MappingView, source: str | None, target: str) -> Mount | None:
    if source is None:
        view.error("source", "source is missing", "an image mount needs the name of an image", "add source:")
        return None
    options = ImageMountOptions(subpath=view.view("image").text("subpath", empty=True) or "")
    return Mount(type=MOUNT_TYPE_IMAGE, source=source, target=target, read_only=True, image=options)


def _long_volume(
    view: MappingView, source: str | None, target: str, project: Project, *, read_only: bool
) -> Mount | None:
    options = view.view("volume")
    for label in sorted(POLICY_LABELS.keys() & options.label_pairs("labels")):
        options.error("labels", f"{label} has no effect on a mount", "", "move it to the top-level `volumes:`")
    if source is None:
        if options.has("subpath"):
            options.error("subpath", "an anonymous volume starts empty", "", "add source:, or remove subpath")
        labels = project.labels(options.label_pairs("labels"))
        volume = VolumeOptions(no_copy=options.boolean("nocopy") or False, labels=labels)
        return Mount(type=MOUNT_TYPE_VOLUME, target=target, read_only=read_only, volume=volume)
    mount = _named_volume(
        view.node, view.path, source, target, project, read_only=read_only, no_copy=options.boolean("nocopy") or False
    )
    if mount is None:
        return None
    subpath = options.text("subpath") or ""
    if subpath.startswith("/") or ".." in subpath.split("/"):
        options.error("subpath", f"{subpath!r} is not a path within the volume", "", "use a relative path without ..")
    if mount.type == MOUNT_TYPE_VOLUME:
        mount.volume.labels.update(options.label_pairs("labels"))
        mount.volume.subpath = subpath
    elif subpath:
        options.error("subpath", "the volume binds a host directory", "", "put the full path in its device option")
    return mount


def _long_bind(view: MappingView, source: str, target: str, project: Project, *, read_only: bool) -> Mount:
    bind = view.view("bind")
    recursive = bind.choice("recursive", ("enabled", "disabled"), " or not supported")
    options = BindOptions(
        propagation=bind.choice("propagation", PROPAGATIONS) or "",
        non_recursive=recursive == "disabled",
        create_host_path=bind.boolean("create_host_path") or False,
    )
    return Mount(type=MOUNT_TYPE_BIND, source=project.path(source), target=target, read_only=read_only, bind=options)


def _tmpfs(node: ScalarNode, path: str, project: Project) -> Mount | None:
    """Parses a ``tmpfs`` entry: ``/path[:options]``."""
    target, _, words = node.text.partition(":")
    if not target.startswith("/"):
        project.report.warn(node.mark, path, f"{node.text!r} is ignored, as in Swarm", "it is not an absolute path")
        return None
    options = TmpfsOptions()
    read_only = False
    for word in filter(None, words.split(",")):
        name, equals, value = word.partition("=")
        try:
            if name == "size" and value.endswith("%"):
                options.options.append(tmpfs_option(word))
            elif name == "size" and equals:
                options.size_bytes = parse_size_bytes(value)
            elif name == "mode" and equals:
                options.mode = int(value, 8)
            elif word in ("ro", "rw"):
                read_only = word == "ro"
            elif word in TMPFS_FLAGS or (equals and name in TMPFS_VALUES):
                options.options.append(tmpfs_option(word))
            else:
                hint = did_you_mean(name, {*TMPFS_FLAGS, *TMPFS_VALUES})
                project.report.warn(node.mark, path, f"the option {word!r} is unknown", "it is ignored", hint)
        except ValueError as error:
            project.report.error(node.mark, path, f"the option {word!r} is not valid", str(error))
    return Mount(type=MOUNT_TYPE_TMPFS, target=target, read_only=read_only, tmpfs=options)


# ---- secrets and configs -----------------------------------------------------------------------------


def read_secret_references(service: MappingView, project: Project) -> list[SecretReference]:
    """Parses a service's ``secrets`` into references that give each secret's full name, path, owner and mode."""
    return [
        SecretReference(secret_name=item.name, file=file)
        for item, file in _references(service, "secrets", project.secrets, SECRETS_DIRECTORY, project)
    ]


def read_config_references(service: MappingView, project: Project) -> list[ConfigReference]:
    """Parses a service's ``configs`` into references that give each config's full name, path, owner and mode."""
    return [
        ConfigReference(config_name=item.name, file=file)
        for item, file in _references(service, "configs", project.configs, "/", project)
    ]


def _references(
    service: MappingView, key: str, defined: Mapping[str, Definition], base: str, project: Project
) -> list[tuple[Definition, FileTarget]]:
    result = []
    seen: dict[str, str] = {}
    for node, path in service.items(key):
        if isinstance(node, MapNode):
            view = MappingView(node, path, project.report)
            source = view.text("source")
            if source is None:
                if not view.has("source"):
                    view.error("source", "source is missing", f"it names one of the stack's {key}", "add source:")
                continue
            target = view.text("target") or source
            mode = view.octal("mode")
            uid, gid = view.text("uid") or "", view.text("gid") or ""
        elif isinstance(node, ScalarNode):
            source = target = node.text
            uid = gid = ""
            mode = None
        else:
            continue
        item = defined.get(source)
        if item is None:
            hint = did_you_mean(source, defined) or f"add it to the top-level `{key}:`"
            project.report.error(
                node.mark, path, f"{source!r} is not defined", f"it is not in the top-level `{key}:`", hint
            )
            continue
        full = posixpath.normpath(posixpath.join(base, target))
        if full in seen:
            project.report.error(
                node.mark,
                path,
                f"the target {full} is used twice",
                f"{seen[full]} also uses it",
                "give one of them another target",
            )
            continue
        seen[full] = path
        file = FileTarget(path=target, uid=uid, gid=gid)
        if mode is not None:
            file.mode = mode
        result.append((item, file))
    return result
