#!/bin/bash
# Puts the playbook's files into effect on one machine: agent.sh STEP
#
# These steps are not Ansible tasks, because Ansible abandons all machines of a batch as soon as one of them fails, and
# might leave an agent stopped. A step that changes something prints a line that starts with "Changed:".
#
# The playbook sets these variables:
#   DIRECTORY  The agent's configuration directory.
#   STATE      A directory that outlasts an interrupted run. It has these entries:
#                wanted/    The files that the inventory asks for.
#                previous/  The files that they have replaced, until the agent is known to work.
#                pending    This file exists while the agent needs a restart.
#                unloaded   This file exists while a server needs a reload. A restart does as well.
#                exported   The archive of the datacenter's files in base64, until a new server has installed it.
#   SERVERS    On a server, the number of servers that the inventory has in its datacenter.
#   TIMEOUT    The number of seconds to wait for a healthy datacenter or member.
set -euo pipefail
shopt -s dotglob nullglob
# The agent resolves relative paths from here.
cd /

fail() {
  printf '%s\n' "$@" >&2
  exit 1
}

# Repeats a command until it succeeds, for up to $1 seconds.
within() {
  local deadline=$((SECONDS + $1))
  until "${@:2}"; do
    ((SECONDS < deadline)) || return 1
    sleep 1
  done
}

is_running() { systemctl is-active --quiet causeway; }

# Prints where a file is installed.
target() {
  case $1 in
    */causeway.service) echo /etc/systemd/system/causeway.service ;;
    *) echo "$DIRECTORY/${1##*/}" ;;
  esac
}

is_installed() {
  for file in "$STATE"/wanted/*; do cmp -s "$file" "$(target "$file")" || return 1; done
}

needs_restart() { [[ -e $STATE/pending || -e $STATE/unloaded ]] || ! is_installed; }

# Prints the settings in the file $1, except for exports and imports. A machine may have no parser for JSON, so this relies on
# the playbook's layout, which indents each key by four spaces. A file with another layout differs, and so causes a restart.
other_settings() {
  awk '
    /^    "(exports|imports)": / { is_inside = 1; next }
    is_inside && /^    ( |]|})/ { next }
    { is_inside = 0; sub(/,$/, "") }
    !/^[{}]+$/
  ' "$1"
}

# Succeeds if a reload puts all wanted files into effect.
reload_is_enough() {
  [[ ! -e $STATE/pending && -e $DIRECTORY/settings.json ]] || return 1
  cmp -s "$STATE/wanted/causeway.service" "$(target "$STATE/wanted/causeway.service")" || return 1
  [[ $(other_settings "$STATE/wanted/settings.json") == "$(other_settings "$DIRECTORY/settings.json")" ]]
}

# Checks the wanted settings together with the other files of the directory.
validate() {
  rm -rf "$STATE/trial"
  mkdir "$STATE/trial"
  ln -s "$DIRECTORY"/* "$STATE/trial"
  ln -sf "$STATE/wanted/settings.json" "$STATE/trial"
  causeway validate -quiet "$STATE/trial" ||
    fail "The new settings were not installed. Correct causeway_settings or causeway_services."
}

install_file() {
  local path
  path=$(target "$1")
  cp -p "$1" "$path.part"
  mv "$path.part" "$path"
}

# Installs the files of $STATE/$1, and removes those that it lacks.
install_from() {
  for file in "$STATE"/wanted/*; do
    local source=$STATE/$1/${file##*/}
    if [[ -e $source ]]; then
      install_file "$source"
    else
      rm -f "$(target "$file")"
    fi
  done
}

# Copies the installed files, unless an interrupted run has already kept the last ones that worked.
keep_previous() {
  [[ ! -e $STATE/previous ]] || return 0
  mkdir -p "$STATE/previous.part"
  for file in "$STATE"/wanted/*; do
    [[ ! -e $(target "$file") ]] || cp -p "$(target "$file")" "$STATE/previous.part"
  done
  mv "$STATE/previous.part" "$STATE/previous"
}

install_wanted() {
  ! is_installed || return 0
  touch "$STATE/pending"
  # A new machine has nothing to go back to.
  if is_running || [[ -e $DIRECTORY/settings.json ]]; then keep_previous; fi
  install_from wanted
  echo "Changed: the new files are installed."
}

restart_unit() { systemctl daemon-reload && systemctl restart causeway; }

finish() { rm -rf "$STATE/previous" "$STATE/pending" "$STATE/unloaded"; }

# Fails with the message $1, after an attempt to run the agent with its previous files.
roll_back() {
  journalctl --unit causeway --lines 10 --output cat --no-pager >&2 || true
  [[ -e $STATE/previous ]] || fail "$1 There are no previous files to put back."
  install_from previous
  restart_unit || fail "$1 It does not start with the previous files either, so it is down."
  finish
  fail "$1 The previous files are back, and it runs with them."
}

restart() {
  validate
  install_wanted
  restart_unit || roll_back "The agent did not start."
  echo "Changed: the agent was started with the new files."
}

# Runs a command of Causeway against this server, and keeps what it has printed.
ask() {
  # shellcheck disable=SC1091  # The file is generated.
  answer=$(. "$DIRECTORY/env" && causeway "$@" 2>&1)
}

# The command also succeeds, with this warning, if changes that someone has made to other files keep it from applying anything.
reload() { ask reload && [[ $answer != *'nothing was reloaded'* ]]; }

# Succeeds unless live servers have exports or imports that do not apply. Release 0.7.0 never reports any.
exports_apply() { ask federation exports -format=json && [[ $answer != *'"Pending":'* ]]; }

# The probe for pods asks exactly this, and works on every server.
is_healthy_voter() { ask kubernetes ready; }

# Succeeds if the datacenter stays healthy for $1 seconds. A single report of the leader can be older than a restart.
stays_healthy() {
  local end=$((SECONDS + $1))
  while true; do
    ask operator autopilot state || return 1
    grep -Eq '^Healthy: +true' <<<"$answer" || return 1
    # A server that has left, or has never joined, is missing from the report.
    (($(grep -Ec '^ +Status: +(leader|voter)' <<<"$answer") >= SERVERS)) || return 1
    ((SECONDS < end)) || return 0
    sleep 1
  done
}

# Succeeds if this server's datacenter has a way to each of these.
reaches() {
  (($# > 0)) || return 0
  ask federation list || return 1
  for datacenter; do grep -Eiq "^$datacenter +linked" <<<"$answer" || return 1; done
}

# Succeeds if the client $1 stays a working member for $2 seconds. After a restart, its last state lingers.
stays_member() {
  local end=$((SECONDS + $2))
  while true; do
    ask catalog nodes && grep -q "^$1 " <<<"$answer" || return 1
    ask members -detailed -status alive && answer=$(grep "^$1 " <<<"$answer") || return 1
    [[ $answer != *trouble=unsynced* ]] || return 1
    ((SECONDS < end)) || return 0
    sleep 1
  done
}

join() {
  local output
  if [[ ! -e $DIRECTORY/machine-key ]] && ! is_running; then
    causeway setup -timeout "${TIMEOUT}s" "$DIRECTORY/join-token" || return
    echo "Changed: the machine is set up."
    finish
    return
  fi
  output=$(causeway federation join -out "$DIRECTORY" -join-token-file "$DIRECTORY/join-token") || return
  if [[ $output != *'Nothing has changed'* ]]; then
    touch "$STATE/pending"
    echo "Changed: the machine has joined."
  fi
  echo "$output"
}

case $1 in
  describe-server)
    if [[ ! -e $DIRECTORY/server.json ]]; then
      echo "Server: empty"
    elif is_running && is_healthy_voter; then
      echo "Server: healthy"
    else
      echo "Server: installed"
    fi
    ;;

  set-up-server)
    trap 'rm "$STATE/exported"' EXIT
    # `setup` validates this file with the others, and keeps it instead of the other server's.
    install_file "$STATE/wanted/settings.json"
    base64 -d "$STATE/exported" | causeway setup -new-address -other-files -timeout "${TIMEOUT}s" -
    ;;

  check)
    # Without the files of a join, correct settings can be refused. Such a machine is checked before its first start.
    if is_running || [[ -e $DIRECTORY/server.json || -e $DIRECTORY/agent.json ]]; then validate; fi
    # There is no need to wait if no agent runs or the installed files are broken, and a client's join reads them.
    if ! is_running || ! causeway validate -quiet "$DIRECTORY"; then install_wanted; fi
    ;;

  join) join ;;

  join-while-stopped)
    if is_running; then
      trap 'systemctl start causeway' EXIT
      systemctl stop causeway
    fi
    # An agent that has not left keeps its name until gossip reports it as failed.
    within 60 join
    ;;

  start-server)
    ! is_running || exit 0
    restart
    finish
    ;;

  reload-server)
    needs_restart && reload_is_enough || exit 0
    # A server that has never had a leader accepts no token, and so no reload. The steps that restart servers deal with it.
    within $((TIMEOUT / 4)) ask info || exit 0
    touch "$STATE/unloaded"
    keep_previous
    install_file "$STATE/wanted/settings.json"
    if ! reload; then
      echo "$answer" >&2
      install_file "$STATE/previous/settings.json"
      # The server may have loaded the new file although the command failed.
      if reload; then finish; fi
      fail "This server did not reload its exports and imports, for the reason above. The previous settings are back." \
        "Remove the cause, and run the playbook again."
    fi
    finish
    echo "Changed: the server has reloaded its exports and imports."
    ;;

  repair-server)
    needs_restart || exit 0
    # An election, or a server that has just started, is no reason for a repair.
    ! within $((TIMEOUT / 4)) is_healthy_voter || exit 0
    # Only these answers show that the datacenter does not depend on this server.
    [[ $answer == *'has no leader'* || $answer == *'does not count this server'* ]] || exit 0
    restart
    finish
    ;;

  restart-server)
    needs_restart || exit 0
    within "$TIMEOUT" stays_healthy 2 ||
      fail "$answer" "This server was not restarted, because its datacenter does not have $SERVERS healthy voters." \
        "Repair the servers that are missing or unhealthy, and run the playbook again." \
        "If this server needs the new files to recover, stop it first: the playbook always starts a stopped server."
    restart
    # Gossip takes several seconds to notice a server that it cannot reach.
    if ! within "$TIMEOUT" stays_healthy 10; then
      echo "$answer" >&2
      # If another server is at fault, a second restart of this one could cost the quorum.
      is_healthy_voter || roll_back "The server did not become a healthy voter within $TIMEOUT seconds."
      finish
      fail "This server works with the new files, but its datacenter is no longer healthy."
    fi
    finish
    ;;

  await-datacenter)
    within "$TIMEOUT" stays_healthy 2 ||
      fail "$answer" "This server was restarted, but its datacenter still does not have $SERVERS healthy voters."
    ;;

  await-server)
    within "$TIMEOUT" is_healthy_voter ||
      fail "$answer" "This server runs, but is no healthy voter. Its log says why." \
        "If it has the secrets of another time or federation, and the other servers are healthy, reset it:" \
        "stop it, delete $DIRECTORY and its data directory, and run the playbook again."
    within "$TIMEOUT" reaches "${@:2}" ||
      fail "$answer" "This server does not reach all of ${*:2}. Run causeway federation doctor there." \
        "If all servers of a datacenter were rebuilt after a rotation, restore their configuration from a backup."
    ;;

  await-exports)
    # A change also waits for a server that is down, until gossip has noticed.
    within "$TIMEOUT" exports_apply && exit 0
    ask federation exports || fail "$answer" "This server cannot say which exports apply. Run causeway health there."
    fail "$answer" "The exports and imports of some servers do not apply, because the live servers of this datacenter have different ones." \
      "Give them the same ones in the inventory, and run the playbook for all of them."
    ;;

  await-tokens)
    within "$TIMEOUT" ask federation token list || fail "$answer" "This server cannot create a join token."
    ;;

  await-client)
    within "$TIMEOUT" stays_member "$2" "$3" ||
      fail "$answer" "$2 runs, but is no live member of its datacenter. Run causeway health on that machine."
    ;;

  restart-client)
    ! is_running || needs_restart || exit 0
    restart
    finish
    ;;

  *) fail "There is no step named $1." ;;
esac
