#!/bin/bash
# Downloads the programs for test_official_images.py and packs them as archives in the directory given as argument.
# Needs root, debootstrap, micromamba, a Debian mirror (DEBIAN_MIRROR, optional) and conda-forge.
# With `debian` as the second argument, it fetches only Debian's packages.
# Archives that exist are kept: delete the directory after changing a package list.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"
cache=$1
mkdir -p "$cache"
work=$(mktemp -d "$cache/work.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT

# pack NAME TAR_ARGUMENT...
pack() {
    tar --numeric-owner --xattrs --xattrs-include='*' -cf "$work/$1.tar" "${@:2}"
    mv "$work/$1.tar" "$cache/$1.tar"
}

# pack_packages NAME DEBIAN_ROOT PACKAGE...
# They are only unpacked. The Dockerfile creates their users and directories, as the official ones do.
pack_packages() {
    local name=$1 root=$2 package
    chroot "$root" apt-get clean
    chroot "$root" apt-get install -qy --download-only --no-install-recommends "${@:3}"
    mkdir -p "$work/$name"/usr/{bin,sbin,lib}
    ln -s usr/{bin,sbin,lib} "$work/$name"
    # LLVM serves only PostgreSQL's optional JIT compiler, and is larger than all the rest.
    rm -f "$root"/var/cache/apt/archives/{libllvm,libz3,libperl,perl,locales}*.deb
    for package in "$root"/var/cache/apt/archives/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$work/$name"
    done
    pack "$name" --exclude={doc,man,locale,bitcode} -C "$work/$name" .
}

debian() {
    local root=$work/debian
    # Private namespaces: no mount or process of debootstrap outlives it.
    unshare --mount --pid --fork debootstrap --variant=minbase --include=gosu,iputils-ping,libcap2-bin,gettext-base \
        bookworm "$root" ${DEBIAN_MIRROR:+"$DEBIAN_MIRROR"}
    local server
    for server in postgresql-15 nginx redis-server; do
        pack_packages "$server" "$root" "$server"
    done
    chroot "$root" apt-get clean
    # The device nodes in /dev stay in the archive, as in the Oracle Linux base of the mysql image.
    pack debian --exclude=./usr/share/{doc,man,locale} --exclude=./var/lib/apt/lists -C "$root" .
}

# For test_volume_backup_consistency.py.
mariadb_and_python() {
    local root=$work/base
    mkdir "$root"
    tar -xf "$cache/debian.tar" -C "$root"
    chroot "$root" apt-get update -q
    pack_packages mariadb-python "$root" mariadb-{server,client}-core python3
}

conda() {
    local prefix=$work/conda
    micromamba create -qy -p "$prefix" --override-channels -c conda-forge traefik mysql-server mysql-client
    pack traefik -C "$prefix" bin/traefik
    (
        cd "$prefix"
        programs=(bin/mysqld bin/mysql bin/mysqladmin)
        mapfile -t libraries < <(ldd "${programs[@]}" | awk -v p="$prefix" 'index($3, p) == 1 { print $3 }' |
            xargs realpath --no-symlinks --relative-to=. | sort -u)
        pack mysql --dereference "${programs[@]}" "${libraries[@]}" share/mysql lib/plugin/component_reference_cache.so
    )
}

[ -s "$cache/debian.tar" ] || debian
[ -s "$cache/mariadb-python.tar" ] || mariadb_and_python
[ -s "$cache/mysql.tar" ] || [ "${2:-}" = debian ] || conda
