# shellcheck shell=bash
# The functions that the trials of containers and Kubernetes share.
#   LOGS=DIR      keeps the logs there; an absolute path
#   PATIENCE=30   the seconds after which a wait fails; default: 180
PATIENCE=${PATIENCE:-180}

# isolate EXECUTABLE PROGRAM...
# Runs the calling script again in namespaces without a route out, and in an empty directory. It fails if a program is missing.
isolate() {
  local self executable program missing=()
  self=$(realpath "$0")
  repository=${self%/packaging/*}
  executable=$(realpath -m "${1:-$repository/target/release/causeway}")
  if [[ -z ${ALONE:-} ]]; then
    ((EUID == 0)) || missing+=(root)
    for program in ip curl jq "${@:2}"; do command -v "$program" >/dev/null || missing+=("$program"); done
    ((${#missing[@]} == 0)) || { echo "this trial needs ${missing[*]}; \`.ci/nightly kubernetes\` installs the programs"; exit 1; }
    [[ -x $executable ]] || { echo "$executable is missing: run \`cargo build --release -p causeway --features kubernetes\`, or name an executable"; exit 1; }
    work=$(mktemp -d)
    trap 'rmdir "$work"' EXIT
    ALONE=$work unshare --mount --net --uts --ipc --pid --mount-proc --fork --kill-child "$self" "$executable"
    exit
  fi

  work=$ALONE
  for folder in "$work" /run /var/lib /var/log; do mount -t tmpfs tmpfs "$folder"; done
  cd "$work" || exit
  mkdir bin log
  cp "$executable" bin/causeway
  export PATH=$work/bin:$PATH HOME=$work
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY "${!CONSUL_@}"
  # A failure may happen in a command whose output is redirected.
  exec {console}>&1
  trap 'finish $? "$BASH_COMMAND" >&$console 2>/dev/null' EXIT
  trap 'exit 1' TERM INT
}

# Prints the state of the cluster if there is one, and the ends of all logs.
diagnose() {
  if [[ -e kubeconfig ]]; then
    kubectl get pods,services,endpointslices,persistentvolumeclaims --all-namespaces --output wide --request-timeout 5s | head -n 60
    kubectl events --all-namespaces --types Warning --request-timeout 5s | tail -n 20
  fi
  tail -n 15 log/* /var/log/pods/*/*/*.log | cut -c 1-400
}

# finish STATUS LAST_COMMAND
finish() {
  set +e
  trap '' TERM INT
  if (($1 != 0)); then
    diagnose
    echo "FAILED after $SECONDS s: ${failure:-$2}"
  fi
  [[ -z ${LOGS:-} ]] || { mkdir -p "$LOGS" && cp -r log/. /var/log/{pods,kept} "$LOGS"; }
  # Processes and mounts end with the namespaces. The containers' cgroups would stay.
  # shellcheck disable=SC2046  # several IDs
  kill -KILL $(jobs -p)
  [[ -z ${CONTAINERS_CONF:-} ]] || podman rm --all --force --time 0 >/dev/null
  local runc=(runc --root /run/containerd/runc/k8s.io)
  for container in $("${runc[@]}" list --quiet); do "${runc[@]}" delete --force "$container"; done
}

pass() { read -rt "$1" <> <(:) || true; }
fail() { failure=$*; echo "$failure" >&2; exit 1; }
# Retries a command until it succeeds.
soon() {
  local end=$((SECONDS + PATIENCE))
  until "$@" >said 2>&1; do
    ((SECONDS < end)) || fail "not within $PATIENCE s: $*"$'\n'"$(<said)"
    pass 0.5
  done
}
# Whether a command succeeds and prints the text in the first argument.
prints() {
  local output
  output=$("${@:2}") && [[ $output == "$1" ]] || { echo "expected \"$1\", got \"$output\""; return 1; }
}
# Starts a command in the background, with a log of that name.
start() { "${@:2}" >>"log/$1" 2>&1 & }
# Runs a command with the variables of a datacenter, in the network namespace of that name if there is one.
at() (
  # shellcheck disable=SC1091  # generated
  . "$1/env"
  if [[ -e /run/netns/$1 ]]; then exec ip netns exec "$1" "${@:2}"; else exec "${@:2}"; fi
)
# code_block NAME: the code block of the manual that has name=NAME in its fence. Fails if there is none.
code_block() {
  sed -n "/^ *\`\`\`[a-z]* name=$1\$/,/^ *\`\`\`\$/{/^ *\`\`\`/!p}" "$repository"/docs/*.md | grep '' ||
    { echo "no fence in docs has name=$1" >&2; return 1; }
}
