# shellcheck shell=bash
# host.sh COMMAND...: runs a command as on a host with Debian's etcd-server. It needs a mount namespace of its own.
set -e
export HOST_FILES=/run/hosts/$HOSTNAME

for directory in /etc/default /etc/etcd /var/lib/etcd; do
  mkdir -p "$HOST_FILES$directory" "$directory"
  mount --bind "$HOST_FILES$directory" "$directory"
done
chown etcd: /var/lib/etcd

# systemctl start|stop|restart|enable [--no-block] UNIT: does what etcd.service does, but never waits for a quorum.
systemctl() {
  local settings lock=$HOST_FILES/etcd.lock
  [ "$1" = enable ] && return
  [ "${!#}" = etcd ] || return
  if [ "$1" != start ] && ! flock --nonblock "$lock" true; then
    kill "$(cat "$HOST_FILES/etcd.pid")" && flock "$lock" true
  fi
  [ "$1" = stop ] && return
  mapfile -t settings < <(grep '^ETCD_' /etc/default/etcd | tr -d '"')
  exec 9>"$lock" && flock --nonblock 9 || return 0
  env -i -C / "${settings[@]}" setpriv --reuid etcd --regid etcd --clear-groups "$(command -v etcd)" \
    >>"$HOST_FILES/etcd.log" 2>&1 &
  echo $! >"$HOST_FILES/etcd.pid"
  exec 9>&-
}
export -f systemctl

exec "$@"
