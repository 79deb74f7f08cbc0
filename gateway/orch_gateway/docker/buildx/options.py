"""Translates the build requests of buildx into orch's `Build`.

An option that cannot be translated is refused with an error that names it.
"""

import base64
import json
from collections.abc import Iterable, Mapping
from typing import Final

from orch import Build, InvalidArgument, Unimplemented
from orch_model.builds.caches import cache_reference
from orch_model.builds.spec import IMAGE, is_remote
from orch_proto import defaults
from orch_proto.buildkit_pb2 import CacheOptionsEntry, Exporter, FrontendSolveRequest, SolveRequest

#: The key of the metadata that buildx passes from a target to the targets that use it as a context.
IMAGE_CONFIG: Final = "containerimage.config"
#: The prefix of a context's value if the context is a directory on the client.
LOCAL: Final = "local:"
#: The prefix of a context's URL if the context comes from the client's standard input.
UPLOAD: Final = "http://buildkit-session/"
USE_BUILDKIT: Final = 'leave it out, or see "Use BuildKit" in orch\'s guides, which needs the admin role'

_OPTIONS: Final = {
    "add-hosts", "cache-imports", "context", "dockerfilekey", "filename", "force-network-mode", "frontend.caps",
    "image-resolve-mode", "no-cache", "platform", "shm-size", "target", "ulimit",
}  # fmt: skip
#: The prefixes of accepted options. ``vcs:`` options are ignored, since BuildKit uses them only for provenance.
_OPTION_PREFIXES: Final = (
    "build-arg:",
    "context:",
    "input-metadata:",
    "label:",
    "local-sessionid:",
    "sharedkey:",
    "vcs:",
)
#: The accepted attributes of an output. Compose 2 adds ``load``, which only repeats the output's type.
_EXPORTER_OPTIONS: Final = {"load", "name", "push", "prefer-image-digest", "unpack"}
_ENTITLEMENTS: Final = {"network.host", "security.insecure"}
#: Maps an option's name in the protocol to what users write for it, for error messages.
_FLAGS: Final = {
    "requestid": "--check or --call",
    "multi-platform": "BUILDKIT_MULTI_PLATFORM",
    "attest:provenance": "--provenance",
    "attest:sbom": "--sbom",
}
#: The provenance that buildx requests by itself, without the user asking for any.
_DEFAULT_PROVENANCE: Final = ("attest:provenance", "mode=min,inline-only=true")


def unsupported(what: str) -> Unimplemented:
    """Returns the error that refuses a feature which BuildKit has and orch's builder lacks."""
    return Unimplemented(f"cannot build with {what}", "orch's builder does not support it", USE_BUILDKIT)


def translate(job: SolveRequest, request: FrontendSolveRequest) -> Build:
    """Converts the two requests with which buildx describes a build into a `Build`.

    `job` has the outputs, caches and entitlements, and `request` has the options for the Dockerfile frontend.

    Raises:
        Unimplemented: the requests use a feature that orch's builder does not support.
        InvalidArgument: a value is malformed.
    """
    options = request.frontend_opt
    _refuse_unknown(job, request)
    exporters = _image_exporters(job)
    context = options.get("context", "")
    try:
        limits = (word.partition("=") for word in _words(options.get("ulimit", "")))
        build = Build(
            "" if context.startswith(UPLOAD) else _url(context),
            tags=[*dict.fromkeys(name for each in exporters for name in _words(each.attrs.get("name", "")))],
            push=any(map(_pushes, exporters)),
            dockerfile=options.get("filename", "Dockerfile"),
            named={name: _named_context(value, options) for name, value in _under(options, "context:").items()},
            build_args=_under(options, "build-arg:"),
            labels=_under(options, "label:"),
            target=options.get("target", ""),
            network=options.get("force-network-mode", ""),
            platforms=_words(options.get("platform", "")),
            no_cache=options.get("no-cache") == "",
            no_cache_stages=_words(options.get("no-cache", "")),
            cache_from=_caches("--cache-from", job.cache.imports),
            cache_to=_caches("--cache-to", job.cache.exports),
            pull=options.get("image-resolve-mode") == "pull",
            hosts=dict(word.partition("=")[::2] for word in _words(options.get("add-hosts", ""))),
            shm_bytes=int(options.get("shm-size", "0")),
            ulimits={name: [*map(int, values.split(":"))] for name, _, values in limits},
            allow=[*job.entitlements],
        )
    except (ValueError, LookupError, TypeError, RecursionError) as error:
        raise InvalidArgument("cannot build the image", f"buildx has sent a malformed option: {error}") from error
    if len(build.named) > defaults.BUILDX_CONTEXTS:
        raise InvalidArgument("cannot build the image", f"it has more than {defaults.BUILDX_CONTEXTS} named contexts")
    if context.startswith(UPLOAD) and len(build.platforms) > 1:
        why = "standard input can be read only once"
        raise InvalidArgument("cannot build several platforms from an archive", why, "unpack it into a directory")
    return build


def _refuse_unknown(job: SolveRequest, request: FrontendSolveRequest) -> None:
    if "build-arg:BUILDKIT_SYNTAX" in request.frontend_opt:
        raise unsupported("BUILDKIT_SYNTAX")
    if request.frontend != "dockerfile.v0":
        raise unsupported(f"the frontend {request.frontend}")
    # For an archive or a URL, buildx offers a policy check even if it has no policy file.
    has_policy_file = job.source_policy_session and "context" not in request.frontend_opt
    if job.HasField("source_policy") or has_policy_file or job.proxy_network:
        raise unsupported("a source policy")
    if entitlements := set(job.entitlements) - _ENTITLEMENTS:
        raise unsupported(f"--allow {min(entitlements)}")
    for key, value in sorted(request.frontend_opt.items()):
        if (key, value) == _DEFAULT_PROVENANCE:
            continue
        is_disabled_attestation = key.startswith("attest:") and "disabled=true" in value.split(",")
        if key not in _OPTIONS and not key.startswith(_OPTION_PREFIXES) and not is_disabled_attestation:
            raise unsupported(_FLAGS.get(key, f"the option {key}"))


def _image_exporters(job: SolveRequest) -> list[Exporter]:
    """Returns the job's outputs, and refuses any that do not store the image in the daemon.

    Unknown output options are refused too, as are outputs that push only some of the image's names.
    """
    exporters = [*job.exporters]
    if job.exporter and not exporters:
        exporters = [Exporter(type=job.exporter, attrs=job.exporter_attrs)]
    for exporter in exporters:
        if exporter.type != "moby":
            raise unsupported(f"--output type={exporter.type}")
        if unknown := set(exporter.attrs) - _EXPORTER_OPTIONS:
            raise unsupported(f"the output option {min(unknown)}")
    pushed = {name for each in exporters if _pushes(each) for name in _words(each.attrs.get("name", ""))}
    if pushed and any(not pushed.issuperset(_words(each.attrs.get("name", ""))) for each in exporters):
        raise unsupported("outputs that push only some of the names")
    return exporters


def _pushes(exporter: Exporter) -> bool:
    """Returns whether an output has ``push`` set, either bare or to one of Go's spellings of true."""
    return exporter.attrs.get("push", "false").lower() in ("", "1", "t", "true")


def _caches(flag: str, entries: Iterable[CacheOptionsEntry]) -> list[str]:
    names = []
    for entry in entries:
        try:
            names.append(cache_reference({**entry.attrs, "type": entry.type}))
        except ValueError as error:
            raise Unimplemented(f"cannot use {flag} type={entry.type}", *error.args) from error
    return [name for name in names if name]


def _named_context(value: str, options: Mapping[str, str]) -> str:
    if value.startswith((IMAGE, LOCAL)):
        return value
    # The context is another target's image. Its reference is in the metadata that the gateway returned for it.
    if value.startswith("input:") and (metadata := options.get(value.replace("input:", "input-metadata:", 1))):
        return f"{IMAGE}{json.loads(base64.b64decode(json.loads(metadata)[IMAGE_CONFIG]))['reference']}"
    return _url(value)


def _url(context: str) -> str:
    if context and not is_remote(context):
        raise unsupported(f"a context of the type {context.partition(':')[0]}")
    if ".git?" in context:
        raise InvalidArgument("cannot build from a Git URL with a query", "", "write it as URL#REF:DIRECTORY")
    return f"https://{context}" if context.startswith("github.com/") else context


def _under(options: Mapping[str, str], prefix: str) -> dict[str, str]:
    return {key.removeprefix(prefix): value for key, value in sorted(options.items()) if key.startswith(prefix)}


def _words(text: str) -> list[str]:
    return [word for word in text.split(",") if word]
