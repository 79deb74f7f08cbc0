#!/usr/bin/env python3
"""Builds a release of this checkout: archives and Debian packages for nodes, the wheel, and an install script.

Nothing is compiled or emulated. The interpreter is unpacked from the conda-forge packages in
deploy/package/python.lock, and the dependencies are the wheels in requirements-dev.lock. This machine's copy of the
same interpreter runs pip and writes the bytecode for both architectures. See "Packages" in docs/internals/upgrades.md.

It needs Linux, Python 3.11 or newer, zstd and dpkg-deb. Downloads are cached in ~/.cache/orch-release.
"""

from __future__ import annotations

import argparse
import email
import gzip
import hashlib
import os
import platform
import re
import shlex
import shutil
import sys
import tempfile
import tomllib
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bundled_python import (
    CACHE,
    HOST_CERTIFICATES,
    MACHINES,
    PACKAGING,
    ROOT,
    Component,
    interpreter_of,
    read_texts,
    run,
    sha256,
    unpack_conda_packages,
    unpack_for_this_machine,
    use_host_certificates,
)

#: The newest glibc 2.x that a wheel may need. `control` depends on the same version.
GLIBC_MINOR = 34
#: The parts of the interpreter that orch never uses. Most need libraries that are not bundled.
UNUSED = (
    *("compiler_compat", "include", "share", "lib/*.a", "lib/cmake", "lib/pkgconfig", "lib/libpython*"),
    *(f"lib/python3.*/{name}" for name in ("config-*", "ensurepip", "idlelib", "test", "tkinter", "turtle*")),
    *(f"lib/python3.*/lib-dynload/{name}*" for name in ("_curses", "_test", "_tkinter", "readline", "xx")),
)
#: Where the Debian package puts files of the archive's share/ directory.
DEBIAN_FILES = {
    "orchd.service": "usr/lib/systemd/system/orchd.service",
    "LICENSES.txt": "usr/share/doc/orch/copyright",
    "bash-completion/completions/orch": "usr/share/bash-completion/completions/orch",
    "zsh/site-functions/_orch": "usr/share/zsh/vendor-completions/_orch",
    "fish/vendor_completions.d/orch.fish": "usr/share/fish/vendor_completions.d/orch.fish",
}
#: Where it puts files of deploy/package.
DEBIAN_SCRIPTS = {
    **{name: f"DEBIAN/{name}" for name in ("control", "preinst", "postinst", "prerm", "postrm")},
    "orch-activate": "usr/sbin/orch-activate",
}


@dataclass(frozen=True)
class Build:
    """What the packages of all architectures have in common."""

    #: This machine's copy of the bundled interpreter, with pip and orch's build tools.
    python: Path
    wheel: Path
    #: orch's version, such as 0.3.0.
    version: str
    #: The name of the directory in /opt/orch/versions: the version, and a digest that tells its builds apart.
    name: str


def site_packages(tree: Path) -> Path:
    """Returns the directory for a tree's Python packages."""
    return tree / "lib" / interpreter_of(tree).name / "site-packages"


def package_names(file: str) -> list[str]:
    """Returns the names in one of the lists of Python packages in deploy/."""
    return (ROOT / "deploy" / file).read_text().split()


def prepare(work: Path, output: Path, address: str) -> Build:
    """Sets up the interpreter that does the build, and builds the wheel in `output`."""
    tree = work / "builder"
    unpack_for_this_machine(tree)
    unpack_conda_packages("build", tree, str(tree))
    shutil.copytree(tree / "site-packages", site_packages(tree), dirs_exist_ok=True)
    python = interpreter_of(tree)
    # The wheel's man page is generated from orch's own code, so that needs orch's dependencies too.
    names = [*package_names("build-packages.txt"), *package_names("node-packages.txt")]
    run("bash", "deploy/install-locked.sh", python, *names)
    script = "import sys, hatchling.build; hatchling.build.build_wheel(sys.argv[1])"
    run(python, "-I", "-c", script, output, ORCH_RELEASE_ADDRESS=address)
    (wheel,) = output.iterdir()

    digest = hashlib.sha256()
    tools = [Path(__file__), ROOT / "tools/bundled_python.py"]
    inputs = [wheel, *tools, ROOT / "requirements-dev.lock", *ROOT.glob("deploy/**/*"), *ROOT.glob("docs/**/*")]
    for path in sorted(filter(Path.is_file, inputs), key=lambda path: (path != wheel, path)):
        digest.update(path.read_bytes())
    version = wheel.name.split("-")[1]
    return Build(python, wheel, version, f"{version}-{digest.hexdigest()[:8]}")


def install_dependencies(build: Build, tree: Path, architecture: str) -> Iterator[Component]:
    """Installs the locked wheels for an architecture, and yields them."""
    site = site_packages(tree)
    machine = MACHINES[architecture]
    platforms = [f"manylinux2014_{machine}", *(f"manylinux_2_{minor}_{machine}" for minor in range(5, GLIBC_MINOR + 1))]
    options = ["--no-deps", "--only-binary=:all:", f"--target={site}", *(f"--platform={each}" for each in platforms)]
    run("bash", "deploy/install-locked.sh", build.python, *package_names("node-packages.txt"), "--", *options)
    shutil.rmtree(site / "bin", ignore_errors=True)
    # Requests would otherwise use certifi's own list of certificate authorities.
    (site / "certifi/cacert.pem").unlink()
    (site / "certifi/cacert.pem").symlink_to(HOST_CERTIFICATES)
    with zipfile.ZipFile(build.wheel) as wheel:
        wheel.extractall(site)
    (data,) = site.glob("orch_cluster-*.data")
    (data / "data/share").rename(tree / "share")
    shutil.rmtree(data)

    for directory in sorted(site.glob("*.dist-info")):
        metadata = email.message_from_string((directory / "METADATA").read_text())
        classifiers = [each for each in metadata.get_all("Classifier", []) if each.startswith("License ::")]
        licence = metadata["License-Expression"] or " or ".join(each.rpartition(":: ")[2] for each in classifiers)
        licence = licence or metadata.get("License", "see its text").splitlines()[0]
        texts = read_texts([*directory.glob("licenses/**/*"), *directory.glob("LICEN[CS]E*")])
        yield Component(metadata["Name"], metadata["Version"], licence, texts)


def write_programs(tree: Path, prefix: str) -> None:
    """Replaces the contents of bin/ with the interpreter and orch's programs."""
    interpreter = interpreter_of(tree)
    for path in tree.glob("bin/*"):
        if path != interpreter:
            path.unlink()
    # Python follows this link to find its library. So a process that is started through /opt/orch/current/bin/python
    # keeps using this version's files after `current` has been switched.
    (tree / "bin/python").symlink_to(f"{prefix}/bin/{interpreter.name}")
    (tree / "bin/python3").symlink_to(interpreter.name)
    for name, target in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"].items():
        module, function = target.split(":")
        script = f"#!{prefix}/bin/python -I\nimport sys\nfrom {module} import {function}\nsys.exit({function}())\n"
        (tree / "bin" / name).write_text(script)
        (tree / "bin" / name).chmod(0o755)


def licence_list(components: Sequence[Component]) -> str:
    """Returns a table of the bundled projects with their licences, followed by the texts of those licences."""
    lines = ["orch's packages contain these projects. The texts of their licences follow.", ""]
    lines += [f"{each.name:<28} {each.version:<16} {each.licence}" for each in components]
    for each in components:
        lines += ["", "=" * 100, f"{each.name} {each.version}", "=" * 100, "", *each.texts]
    return "\n".join(lines)


def write_debian_files(build: Build, tree: Path, architecture: str) -> None:
    """Lays out everything of the Debian package except the archive itself in share/deb, for wrap.sh."""
    size_bytes = sum(path.lstat().st_blocks * 512 for path in tree.rglob("*"))
    values = {
        "VERSION": build.version,
        # For dpkg, a tilde marks a version that comes before the release.
        "DEBIAN_VERSION": re.sub(r"\.?dev", "~~dev", re.sub(r"(a|b|rc)(?=\d)", r"~\1", build.version)),
        "BUILD": build.name,
        "ARCHITECTURE": architecture,
        # The archive stays in /usr/lib/orch, and is less than a third as large as its contents.
        "INSTALLED_KIB": str(size_bytes * 4 // 3 // 1024),
    }
    contents = {target: (tree / "share" / name).read_bytes() for name, target in DEBIAN_FILES.items()}
    contents["usr/share/man/man1/orch.1.gz"] = gzip.compress((tree / "share/man/man1/orch.1").read_bytes(), mtime=0)
    for name, target in DEBIAN_SCRIPTS.items():
        contents[target] = re.sub(
            "@([A-Z_]+)@", lambda match: values[match[1]], (PACKAGING / name).read_text()
        ).encode()
    files = tree / "share/deb/files"
    for target, content in contents.items():
        (files / target).parent.mkdir(parents=True, exist_ok=True)
        (files / target).write_bytes(content)
        (files / target).chmod(0o755 if content.startswith(b"#!") else 0o644)
    (files / "usr/bin").mkdir()
    (files / "usr/bin/orch").symlink_to("/opt/orch/latest/bin/orch")
    shutil.copy(PACKAGING / "wrap.sh", files.parent)


def build_packages(build: Build, architecture: str, work: Path, output: Path) -> None:
    """Writes the archive, the Debian package and the list of licences for one architecture to `output`."""
    tree, prefix = work / build.name, f"/opt/orch/versions/{build.name}"
    components = unpack_conda_packages(architecture, tree, prefix)
    for pattern in UNUSED:
        for path in list(tree.glob(pattern)):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    use_host_certificates(tree)
    components += install_dependencies(build, tree, architecture)
    write_programs(tree, prefix)

    share = tree / "share"
    for name in ("docs", "deploy/grafana", "deploy/prometheus"):
        shutil.copytree(ROOT / name, share / Path(name).name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("docker-stub.sh", "firewall.nft", "orchd.service"):
        shutil.copy(ROOT / "deploy" / name, share)
    shutil.copy(ROOT / "cli/orch_cli/hosts/check-settings.sh", share)
    (share / "version").write_text(f"{build.version}\n")
    (share / "LICENSES.txt").write_text(licence_list(components))
    library = site_packages(tree).parent
    run(build.python, "-I", "-W", "ignore", "-m", "compileall", "-qf", "-j0", "-s", tree, "-p", prefix, library)
    write_debian_files(build, tree, architecture)

    stem = f"orch_{build.version}_{architecture}"
    archive = work / f"{build.name}.tar.zst"
    # Every user must be able to run the programs, and none but root to change them.
    ownership = ("--owner=0", "--group=0", "--mode=go=rX")
    run("tar", "--create", "--sort=name", *ownership, "-I", "zstd -12 --long -T0", "-f", archive, "-C", work, tree.name)
    run("sh", share / "deb/wrap.sh", archive, output / f"{stem}.deb")
    shutil.move(archive, output / f"{stem}.tar.zst")
    shutil.copy(share / "LICENSES.txt", output / f"{stem}.LICENSES.txt")
    shutil.rmtree(tree)


def build_release(architectures: Sequence[str], directory: Path, address: str) -> None:
    """Builds a release, and moves its files to `directory` when all are complete."""
    CACHE.mkdir(parents=True, exist_ok=True)
    # /tmp may be small, or forbid running programs.
    with tempfile.TemporaryDirectory(prefix="build-", dir=CACHE) as name:
        work = Path(name).resolve()
        output = work / "output"
        output.mkdir()
        build = prepare(work, output, address)
        for architecture in architectures:
            build_packages(build, architecture, work, output)
        script = (ROOT / "cli/orch_cli/hosts/install.sh").read_text()
        (output / "install.sh").write_text(script.replace("address=''", f"address={shlex.quote(address)}", 1))
        sums = [f"{sha256(path)}  {path.name}\n" for path in sorted(output.iterdir())]
        (output / "SHA256SUMS").write_text("".join(sums))
        directory.mkdir(parents=True, exist_ok=True)
        for path in sorted(output.iterdir()):
            shutil.move(path, directory / path.name)


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--architecture", action="append", choices=MACHINES, help="build only this (default: both)")
    parser.add_argument("--directory", type=Path, default=ROOT / "dist", help="where to put the files (default: dist)")
    parser.add_argument("--address", default="", metavar="URL", help="where the files will be published")
    arguments = parser.parse_args()
    if sys.platform != "linux" or platform.machine() not in MACHINES.values():
        sys.exit("build_release: a release can be built only on Linux, on amd64 or arm64")
    if not (shutil.which("zstd") and shutil.which("dpkg-deb")):
        sys.exit("build_release: zstd or dpkg-deb is missing; install them with: deploy/prepare-host.sh --build-tools")
    os.umask(0o022)
    try:
        build_release(arguments.architecture or list(MACHINES), arguments.directory, arguments.address.rstrip("/"))
    except OSError as error:
        sys.exit(f"build_release: {error}; the build needs 1 GB free in {CACHE}")


if __name__ == "__main__":
    main()
