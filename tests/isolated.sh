#!/usr/bin/env bash
# Runs a command in new network and mount namespaces. Needs root.
#
#   tests/isolated.sh .venv/bin/pytest tests/e2e/cluster/services/test_stack.py
#
# No packet can leave, and runs in parallel do not see each other's ports, links, firewall rules and mounts.
# The command also finds orch's system accounts, which the machine itself does not get.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"
checkout=$(realpath "$(dirname "$0")/..")

# $0 is the checkout.
isolate() {
  # The checkout may be below /run, as a removable disk is.
  (cd "$0" && mount -t tmpfs -o mode=755 run /run && { [ -d "$0" ] || mount --mkdir --no-canonicalize --rbind . "$0"; })
  mkdir /run/netns /run/lock
  # sysfs shows the links of the namespace that mounted it. The cgroup mounts wait in /run/netns while it is replaced.
  mount --move /sys/fs/cgroup /run/netns
  umount --lazy /sys
  mount -t sysfs sysfs /sys
  mount --move /run/netns /sys/fs/cgroup
  # orch's accounts must be able to read the checkout, also below a private directory such as root's home.
  PYTHONPATH=$0/tests "$0/.venv/bin/python" -P -c 'from support.cluster import ordinary_user; ordinary_user.expose_checkout()'
  # Mounts propagate between the namespaces that are created from here on, as on a host with systemd.
  mount --make-rshared /

  # The accounts that orch's package creates, so that managers and gateways run without root, as on a real host.
  local name id=64900
  cp /etc/passwd /etc/group /run/
  for name in orch orch-manager orch-gateway; do
    id=$((id + 1))
    grep -q "^$name:" /run/group || echo "$name:x:$id:" >>/run/group
    [ $name = orch ] || grep -q "^$name:" /run/passwd || echo "$name:x:$id:$id::/nonexistent:/bin/false" >>/run/passwd
  done
  for name in passwd group; do mount --bind /run/$name /etc/$name; done

  # Hosts have a default route. This one ends at a link with nothing behind it (addresses: RFC 2544).
  ip link set lo up
  ip link add eth0 up type veth peer name unplugged
  ip link set unplugged up
  ip address add 198.18.0.2/24 dev eth0
  ip route add default via 198.18.0.1
}

exec unshare --net --mount --propagation private bash -ec "$(declare -f isolate); isolate; exec \"\$@\"" "$checkout" "$@"
