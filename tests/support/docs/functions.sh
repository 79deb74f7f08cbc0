# shellcheck shell=bash
# What the shell of a documentation test has in addition to an ordinary one.
set -o pipefail

# Documentation tests run as root. `sudo -s` has nothing to do.
sudo() { [ "$1" = -s ] || "$@"; }
export -f sudo

# on NODE,... COMMAND...: runs a command on nodes of the playground, or as `ordinary-user`, whose home is ~/user/home.
on() {
  local node
  if [ "$1" = ordinary-user ]; then
    python "$REPOSITORY/tests/support/cluster/ordinary_user.py" /run/user "${@:2}"
  else
    for node in ${1//,/ }; do orch playground exec "$node" -- "${host_wrapper[@]}" "${@:2}" || return; done
  fi
}

# Lets a page set up etcd: from here on, /etc is a throwaway copy, and `on` runs commands through host.sh.
separate_hosts() {
  # The overlay does not see the accounts that tests/isolated.sh has mounted over /etc, so they are copied.
  mkdir -p /run/hosts/{upper,work} && cp /etc/passwd /etc/group /run/hosts/upper &&
    mount -t overlay -o lowerdir=/etc,upperdir=/run/hosts/upper,workdir=/run/hosts/work etc /etc &&
    cp --remove-destination /run/resolv.conf /etc/resolv.conf &&
    host_wrapper=(unshare --mount bash "$REPOSITORY/tests/support/docs/host.sh")
}

# throwaway DIRECTORY: covers a directory of the machine with an empty one. The checkout stays, even if it is below it.
throwaway() {
  mkdir -p /run/checkout && mount --rbind "$REPOSITORY" /run/checkout && mount -t tmpfs tmpfs "$1" || return
  [ -e "$REPOSITORY" ] || { mkdir -p "$REPOSITORY" && mount --rbind /run/checkout "$REPOSITORY"; }
}

# Stands in for `scp -r DIRECTORY HOST:`. The nodes share their home directory.
copy_to_host() { cp -r "$2" ~; }

add_ordinary_user() {
  mkdir ~/user /run/user && mount --bind ~/user /run/user
  PYTHONPATH=$REPOSITORY/tests python -c 'from support.cluster.ordinary_user import *; make_directory(Path("/run/user"))'
}

# The nodes share their images, so this serves all of them.
load_stand_ins() { orch image load ~/.images.tar >/dev/null; }

# load_postgres [MAJOR]: replaces the stand-in for postgres:17, or for postgres:18, with the real database.
load_postgres() {
  PYTHONPATH=$REPOSITORY/tests python -m support.docs.postgres_image "$BUSYBOX" "${1:-17}" | orch image load
}

# start_registry [private]: serves registry.example.com with a certificate that the nodes trust. A private one
# needs the user ann with the password secret. Calling it again keeps the images.
start_registry() {
  local directory=~/.registry
  if [ -d "$directory" ]; then
    kill "$registry_pid" && wait "$registry_pid"
  else
    mkdir "$directory"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry.example.com \
      -addext subjectAltName=DNS:registry.example.com -keyout "$directory/key" -out "$directory/cert" 2>/dev/null
    echo "registry.example.com: {ca: $directory/cert}" >"$ORCH_REGISTRIES_FILE"
    printf '127.0.0.1 localhost\n172.31.250.1 registry.example.com\n' >"$directory/hosts"
    mount --bind "$directory/hosts" /etc/hosts # only in the test's mount namespace
    # shellcheck disable=SC2016
    echo 'ann:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW' >"$directory/users"
  fi
  cat >"$directory/config.yml" <<END
version: 0.1
storage: {filesystem: {rootdirectory: $directory/data}}
http: {addr: "172.31.250.1:443", tls: {certificate: $directory/cert, key: $directory/key}}
${1:+"auth: {htpasswd: {realm: test, path: $directory/users}}"}
END
  docker-registry serve "$directory/config.yml" >"$directory/log" 2>&1 &
  registry_pid=$!
  curl --silent --insecure --retry 8 --retry-connrefused https://registry.example.com/
}

# Runs systemd's journal for the test. Its files stay in the test's own /run.
start_journald() {
  mkdir -p /run/log/journal
  PYTHONPATH=$REPOSITORY/tests python -c 'from support.runtime.journald import *; prepare()'
  timeout 300 /usr/lib/systemd/systemd-journald >/dev/null 2>&1 </dev/null &
  timeout 20 sh -c "until test -S /run/systemd/journal/socket; do sleep 0.1; done"
}

# Serves a webhook on port 8099 for two minutes, and writes its requests to ~/webhook.log.
start_webhook() {
    timeout 120 python3 -u -c '
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode())
        self.send_response(200)
        self.end_headers()
    do_GET = do_POST
http.server.HTTPServer(("172.31.250.1", 8099), Handler).serve_forever()' >~/webhook.log 2>&1 </dev/null &
}

# Serves the bucket `backups` at the machine's own address, so that it outlasts a playground.
start_s3() {
  mkdir -p ~/buckets/backups
  "$CLIENTS/rclone/bin/rclone" serve s3 ~/buckets --addr 198.18.0.2:9000 --config= \
    --auth-key backups,only-for-tests >~/s3.log 2>&1 </dev/null &
  curl --silent --retry 8 --retry-connrefused --output /dev/null http://198.18.0.2:9000/
}

# ci_job FILE JOB CONTEXT_FILE [NAME=VALUE...]: runs the shell steps of a job of GitHub Actions or GitLab CI.
ci_job() { PYTHONPATH=$REPOSITORY/tests python -m support.docs.ci_job "$@"; }

# enter_example NAME: changes to an example's directory, and loads stand-ins with real programs for its images.
enter_example() {
  export PYTHONPATH=$REPOSITORY/tests
  cd "compose-examples/$1" && python -m support.docs.example_images . | orch image load
}

# Gives the cluster a backup target.
start_backups() {
  start_s3 && printf 'AWS_ACCESS_KEY_ID=backups\nAWS_SECRET_ACCESS_KEY=only-for-tests\n' >~/keys.env &&
    orch backup target set s3:http://198.18.0.2:9000/backups --env-file ~/keys.env
}

# Makes curl and git trust the cluster's local CA, as they would trust a public one.
trust_routes() { orch route ca >~/root.crt && export CURL_CA_BUNDLE=~/root.crt GIT_SSL_CAINFO=~/root.crt; }

# field NAME: prints a field of the JSON object on standard input.
field() { python -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }
