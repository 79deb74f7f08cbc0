#!/usr/bin/env bash
# Builds the disk of a fresh Debian host, as an administrator has it before orch: systemd, ssh, sudo,
# python3, and the user `admin` who may use sudo. Needs root and takes about two minutes.
#
#   tests/support/guest/make-disk.sh RELEASE FOLDER     RELEASE is bookworm or trixie
#
# FOLDER gets disk.img, the SSH key `key` and a copy of sources.list. It appears only when complete.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"
release=$1 folder=$2

tools=(debootstrap debian-archive-keyring e2fsprogs openssh-client)
DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -qq -y --no-install-recommends "${tools[@]}"

mkdir -p "$(dirname "$folder")"
work=$(mktemp -d "$folder.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root
packages=systemd,systemd-sysv,dbus,udev,iproute2,openssh-server,sudo,python3,ca-certificates,procps,curl
# By default, wget would wait for hours for a mirror that does not answer.
printf 'timeout = 60\ntries = 3\n' >"$work/wgetrc"
WGETRC=$work/wgetrc unshare --mount debootstrap --variant=minbase --include="$packages" "$release" "$root"

echo '/dev/ubda / ext4 defaults 0 1' >"$root/etc/fstab"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
# Each host gets its name and address from the kernel command line, and its own machine ID at the first boot.
: >"$root/etc/machine-id"
: >"$root/etc/resolv.conf"
rm -f "$root/etc/hostname" "$root/var/lib/dbus/machine-id" "$root"/var/cache/apt/archives/*.deb
chroot "$root" systemctl enable systemd-networkd systemd-network-generator ssh
mkdir -p "$root/var/log/journal"

ssh-keygen -q -t ed25519 -N '' -f "$work/key"
install -D -m 600 "$work/key.pub" "$root/root/.ssh/authorized_keys"
chroot "$root" useradd --create-home --shell /bin/bash admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/admin"

cp "$root/etc/apt/sources.list" "$work"
mke2fs -q -t ext4 -d "$root" "$work/disk.img" 16G
rm -rf --one-file-system "$root"
mv -T "$work" "$folder"
