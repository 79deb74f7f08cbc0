"""The parsers of untrusted input, each with valid seeds and the errors that it may raise."""

import base64
import bz2
import gzip
import hashlib
import io
import lzma
import re
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import yaml
from google.protobuf.message import DecodeError

from fuzz.mutator import encode
from orch_agent.ingress.web_rules import WebRules
from orch_builder.errors import BuildError
from orch_cli.containers.archive import Unpacker
from orch_cli.errors import CliError
from orch_compose import loader
from orch_compose.sources import SourceFile
from orch_compose.syntax import dotenv
from orch_compose.syntax.report import ComposeError
from orch_images import manifests, model, reference
from orch_images.errors import ImageError
from orch_images.limits import UnpackLimits
from orch_images.registry import challenges
from orch_images.store import ImageStore
from orch_images.tar import compression
from orch_images.tar.reader import TarStream
from orch_manager.admission import validation
from orch_model.builds import expand, file_patterns, git_checkout, session
from orch_model.builds.dockerfile import mount_specs, parser, stages
from orch_model.images import platforms
from orch_model.ingress import one_line, options, passwords, redirects
from orch_model.ingress.rules import invalid_route_reason
from orch_model.services import constraints
from orch_model.templates import go_template
from orch_model.templates.syntax import TemplateError
from orch_network.dns import message
from orch_proto.control_pb2 import BackupPart
from orch_proto.specs_pb2 import StackSpec
from orch_rpc import addresses, backups, certificates, tokens
from orch_rpc.errors import InvalidArgument
from orch_runtime.config import seccomp_profile
from orch_runtime.errors import InvalidConfig

HERE = Path(__file__).parent
DIGEST = "sha256:" + "a" * 64


@dataclass(frozen=True)
class Target:
    """One parser."""

    parse: Callable[[bytes], object]
    errors: type[Exception] | tuple[type[Exception], ...]
    #: Valid inputs: bytes, or JSON documents.
    seeds: Sequence[object]
    #: The number of inputs in the default suite.
    runs: int = 800


def text(parse: Callable[[str], object]) -> Callable[[bytes], object]:
    return lambda data: parse(data.decode(errors="replace"))


def no_file(path: str, _limit: int) -> bytes:
    raise FileNotFoundError(path)


def stack(source: str) -> StackSpec:
    spec = loader.load_stack([SourceFile("s.yml", source)], loader.LoadOptions("/nonexistent", {}, "s"), no_file).spec
    list(validation.stack(spec))
    return spec


def routes(source: str) -> None:
    for route in one_line.parse_routes(source):
        words = options.access_rule_words(route)
        assert one_line.parse_routes(",".join(["a.test", *words]))[0].access_rules == route.access_rules
        words = options.web_rule_words(route)
        assert options.web_rule_words(one_line.parse_routes(",".join(["a.test", *words]))[0]) == words
        if not invalid_route_reason(route):
            entries = WebRules.of(route, [route]).entries()
            assert all(re.fullmatch(r"[-\w/.~]+ [-\w/.~+=:]+", f"{key} {value}") for key, value in entries.items())


def redirect(source: str) -> None:
    path, _, target = source.partition("\n")
    normal = redirects.normal_redirect(path, target)
    assert redirects.normal_redirect(*normal) == normal
    redirects.redirect_conflicts("a.test", "", dict([normal]))


def dockerfile(source: str) -> None:
    parsed = parser.parse(source)
    stages.plan(parsed, {}, node_architecture="amd64").needed(None)
    for instruction in parsed.instructions:
        mount_specs.read(instruction, "/", str, BuildError)


def sample_tar(tar_format: int) -> bytes:
    blocks = b""
    for name, kind, link in (
        ("x", tarfile.DIRTYPE, ""),
        ("x/f", tarfile.REGTYPE, ""),
        ("x/l", tarfile.SYMTYPE, "../.."),
        ("x/" + "n" * 110, tarfile.LNKTYPE, "x/f"),
    ):
        info = tarfile.TarInfo(name)
        info.type, info.linkname, info.mode = kind, link, 0o755
        if info.isreg():
            info.size, info.pax_headers = 512, {"mtime": "1000.5", "size": "512", "SCHILY.xattr.user.a": "b"}
        blocks += info.tobuf(tar_format) + bytes(info.size)
    return blocks + bytes(1024)


def with_checksums(data: bytes) -> io.BytesIO:
    """Repairs the checksums of tar headers, so that mutated fields get past that check."""
    fixed = bytearray(data)
    for at in range(0, len(data) - 511, 512):
        if data[at + 257 : at + 262] == b"ustar":
            fixed[at + 148 : at + 156] = b" " * 8
            fixed[at + 148 : at + 155] = b"%06o\0" % sum(fixed[at : at + 512])
    return io.BytesIO(fixed)


def layer(data: bytes) -> None:
    entries = TarStream(compression.open_decompressed(with_checksums(data))[1], UnpackLimits())
    for entry in entries:
        list(entries.chunks(entry))


def copied_archive(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        destination = Path(directory, "dest")
        destination.mkdir()
        try:
            Unpacker(str(destination), contents_only=False, keep_owners=False, name="x").unpack(with_checksums(data))
        finally:
            assert list(Path(directory).iterdir()) == [destination]
            assert set(destination.iterdir()) <= {destination / "x"}


def saved_image(manifest: bytes) -> None:
    archive = io.BytesIO()
    config = encode({"os": "linux", "architecture": "amd64", "rootfs": {"type": "layers", "diff_ids": []}})
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, data in (("c.json", config), ("manifest.json", manifest)):
            info = tarfile.TarInfo(name)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    archive.seek(0)
    with tempfile.TemporaryDirectory() as directory:
        ImageStore(Path(directory), durable=False).load(archive)


def dns_query(data: bytes) -> None:
    query = message.parse_query(data)
    message.build_answer(query, 0)
    message.reverse_address(query.name)


def dns_answer(data: bytes) -> None:
    if message.answers_query(data, 1, QUESTION):
        message.rcode_of(data)
        message.is_truncated(data)


def seccomp(source: str) -> None:
    host = seccomp_profile.Host.from_uname("x86_64", "6.1.0")
    seccomp_profile.resolve_profile(seccomp_profile.read_profile(source), ["CAP_CHOWN"], host)


def sample_backup() -> bytes:
    stream = io.BytesIO()
    backups.write_part(stream, BackupPart(header={"format": backups.FORMAT}))
    backups.write_part(stream, BackupPart(data=b"a"))
    backups.write_part(stream, BackupPart(trailer={"size_bytes": 1, "digest": hashlib.sha256(b"a").digest()}))
    return stream.getvalue()


def der(file: str) -> bytes:
    return base64.b64decode("".join((HERE / file).read_text().splitlines()[1:-1]))


def pem(label: bytes, data: bytes) -> bytes:
    return b"-----BEGIN %s-----\n%s-----END %s-----\n" % (label, base64.encodebytes(data), label)


def signing_request(data: bytes) -> bytes:
    subject = certificates.Subject(name="a", role=certificates.CertificateRole.WORKER, cluster_id="cluster")
    return AUTHORITY.issue(pem(b"CERTIFICATE REQUEST", data), subject, lifetime_ms=3_600_000, now_unix_ms=NOW_MS)


NOW_MS = 1_700_000_000_000
AUTHORITY = certificates.new_authority("cluster", now_unix_ms=NOW_MS)
STACKS = (HERE / "stacks.yml").read_bytes().split(b"---\n")
TARS = [sample_tar(tarfile.PAX_FORMAT), sample_tar(tarfile.GNU_FORMAT)]
QUESTION = message.encode_name("1.2.0.192.in-addr.arpa") + b"\0\x0c\0\1"
QUERY = bytes.fromhex("000101000001000000000001") + QUESTION + bytes.fromhex("0000291000000000000000")
ANSWER = bytes.fromhex("000181800001000100000000") + QUESTION + bytes.fromhex("c00c000c00010000003c0003016100")
DOCKERFILE = b"""# escape=\\
ARG A=1
FROM --platform=linux/amd64 a:${A:-2} AS b
RUN --mount=type=cache,target=/c,uid=1,mode=0755 --mount=type=tmpfs,target=/t,size=1m a \\
  b
COPY <<-"E" /e
x
E
FROM b
COPY --from=0 ["a", "b"]
ONBUILD ENV A="b c"
HEALTHCHECK --interval=1s CMD ["a"]
"""
CONFIG = {
    "architecture": "amd64", "os": "linux", "created": "2020-01-01T00:00:00.5Z",
    "config": {
        "Env": ["A=1"], "Cmd": ["a"], "User": "1", "Labels": {"a": "b"}, "Volumes": {"/v": {}},
        "ExposedPorts": {"80/tcp": {}}, "Healthcheck": {"Test": ["CMD", "a"], "Interval": 1000000, "Retries": 1},
    },
    "rootfs": {"type": "layers", "diff_ids": [DIGEST]},
    "history": [{"created": "2020-01-01T00:00:00+01:00", "created_by": "a", "empty_layer": False}],
}  # fmt: skip


def blob(kind: str) -> dict[str, object]:
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": DIGEST, "size": 1, "annotations": {"a": "b"}}


MANIFESTS = [
    {"schemaVersion": 2, "config": blob("config.v1+json"), "layers": [blob("layer.v1.tar+gzip")]},
    {
        "schemaVersion": 2,
        "manifests": [blob("manifest.v1+json") | {"platform": {"os": "linux", "architecture": "arm"}}],
    },
]
SECCOMP = {
    "defaultAction": "SCMP_ACT_ERRNO",
    "archMap": [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]}],
    "syscalls": [
        {
            "names": ["read"],
            "action": "SCMP_ACT_ALLOW",
            "args": [{"index": 0, "value": 1, "op": "SCMP_CMP_EQ"}],
            "includes": {"caps": ["CAP_CHOWN"], "minKernel": "4.8"},
            "excludes": {"arches": ["arm"]},
        }
    ],
}

TARGETS = {
    "stack-yaml": Target(text(stack), ComposeError, STACKS, 600),
    "stack-values": Target(text(stack), ComposeError, list(map(yaml.safe_load, STACKS)), 1500),
    "stack-spec": Target(
        lambda data: list(validation.stack(StackSpec.FromString(data))),
        DecodeError,
        [stack(text.decode()).SerializeToString(deterministic=True) for text in STACKS],
    ),
    "env-file": Target(
        text(lambda source: dotenv.parse_env_file(source, {"X": "1"})),
        dotenv.EnvFileError,
        [b"export A=1 # c\nB=\"${A:-${X:+b}}\\n$$\"\nC='a\nb'\nD=${X?e}\nE"],
    ),
    "dockerfile": Target(text(dockerfile), BuildError, [DOCKERFILE]),
    "dockerfile-words": Target(
        text(lambda source: [expand.expand(word, {"A": "a" * 40}) for word in expand.split_words(source)]),
        expand.ExpansionError,
        [b"\"${B:-${A:+x}}\" '$A' ${A##*a} ${A%[a-c]?} ${A//a*b/c} \\$A"],
    ),
    "dockerignore": Target(
        text(lambda source: file_patterns.IgnoreRules(source.splitlines()).ignores("a/" * 20 + "a" * 40)),
        file_patterns.PatternError,
        [b"**/a*b\n!a/[^b-d]?\n/a/**/\\*\n# c"],
    ),
    "build-frame": Target(session.parse_json, session.SessionBroken, [b'[{"a": [1, 2.5, "b\\n", null]}]']),
    "git-url": Target(
        text(git_checkout.parse),
        git_checkout.GitError,
        [b"https://u:p@h.example:1/r.git#main:a/b", b"git@h.example:r.git"],
    ),
    "image-reference": Target(text(reference.parse), ImageError, [f"r.example:5000/a/b_c:1.0@{DIGEST}".encode()]),
    "image-config": Target(
        lambda data: model.write_config(model.read_config(data)),
        ImageError,
        [CONFIG, {"config": {"Labels": {"\ud800": ""}}}],
    ),
    "image-manifest": Target(lambda data: manifests.read(data, ""), ImageError, MANIFESTS),
    "saved-image": Target(saved_image, ImageError, [[{"Config": "c.json", "RepoTags": ["a:1"], "Layers": []}]], 100),
    "layer": Target(
        layer,
        ImageError,
        [*TARS, *TARS, gzip.compress(TARS[0], mtime=0), bz2.compress(TARS[0]), lzma.compress(TARS[0], preset=0)],
    ),
    "copied-archive": Target(copied_archive, CliError, TARS, 400),
    "registry-challenge": Target(
        text(lambda header: challenges.bearer(challenges.parse([header]))),
        (),
        [b'Basic realm=a, Bearer realm="https://h.example/t",scope="a:\\"b"'],
    ),
    "platform": Target(
        text(lambda name: platforms.ImagePlatform.parse(name).runnable()),
        ValueError,
        [b"linux/arm/v7", b"linux/amd64/v3"],
    ),
    "dns-query": Target(dns_query, message.MalformedMessage, [QUERY]),
    "dns-answer": Target(dns_answer, (), [ANSWER]),
    "seccomp-profile": Target(text(seccomp), InvalidConfig, [SECCOMP]),
    "template": Target(
        text(lambda source: go_template.Templates(frozenset("A"), ("env",)).render(source, lambda *_: "a")),
        TemplateError,
        [b'a {{- if .A }}{{ env "b" }}{{ else }}{{.A}}{{ end -}} b'],
    ),
    "constraint": Target(
        text(constraints.parse), constraints.ConstraintSyntaxError, [b"node.labels.a != b", b"node.role==worker"]
    ),
    "routes": Target(
        text(routes),
        ValueError,
        [
            b"a.test,allow_ips=10.0.0.0/8,allow_ips=::1,forward_auth=b.test/v?a=%2C,public_paths=/x,hsts=1d",
            b"a.test,allow_ips=::1,basic_auth=users b.test/x,protocol=h2c",
            b'a.test,redirects="/a/*: https://b.test/*?c#d 302",redirects=/e:/f,compress=true',
            b'a.test/b,headers="A: ""b"", c",headers=Server:,rate_limit=1/s,rate_limit="/b/c 5/m"',
        ],
        runs=300,
    ),
    "redirect": Target(text(redirect), ValueError, [b"/a/*\nhttps://b.test:8/c/*?d#e 302", b"/%c3\xc3\xa9\n/a"]),
    "passwords": Target(passwords.parse_passwords, ValueError, [b"\xef\xbb\xbf# staff\r\nann:a:b\n\nbob:$2y\n"]),
    "address": Target(text(addresses.parse_address), InvalidArgument, [b"h.example:2377", b"[2001:db8::1]:1"]),
    "join-token": Target(
        text(tokens.parse_token), InvalidArgument, [tokens.JoinToken("a" * 64, "b" * 25).to_text().encode()]
    ),
    "backup": Target(lambda data: backups.read_backup(io.BytesIO(data)), InvalidArgument, [sample_backup()]),
    "signing-request": Target(signing_request, InvalidArgument, [der("request.pem")]),
    "certificate": Target(
        lambda data: certificates.facts(pem(b"CERTIFICATE", data)), InvalidArgument, [der("certificate.pem")]
    ),
}
