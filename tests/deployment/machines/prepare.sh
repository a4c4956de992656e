#!/bin/bash
# Makes a machine for the test of the playbook in the current directory: prepare.sh NAME NAMESPACE EXECUTABLE REPOSITORY
set -eu
name=$1 namespace=$2 executable=$3 repository=$4

mkdir -p etc/systemd/system lib/bin run/systemd/system
cp -a /etc/{passwd,group,nsswitch.conf,ld.so.cache,alternatives} etc/
sed -i '/^causeway:/d' etc/passwd etc/group
echo 'causeway:x:60123:60123::/var/lib/causeway:/usr/sbin/nologin' >>etc/passwd
echo 'causeway:x:60123:' >>etc/group
echo "127.0.0.1 localhost $name" >etc/hosts
install -d -g 60123 -m 0770 etc/causeway
install -d -o 60123 -g 60123 -m 0750 lib/causeway
install -m 0644 "$repository/packaging/causeway.hcl" etc/causeway/
cp "$repository/packaging/causeway.service" lib/
touch lib/bin/causeway lib/starts log
mkfifo lib/stdin

cat >enter <<END
#!/bin/sh
exec nsenter --net=/run/netns/$namespace unshare --mount --uts sh -ec '
  hostname $name; mount --bind $PWD/etc /etc; mount --bind $PWD/lib /var/lib; mount --bind $executable /var/lib/bin/causeway
  mount --rbind /var/lib/bin /usr/local/bin; mount --bind $PWD/run /run
  LOG=$PWD/log PATH=/var/lib/bin:/usr/sbin:/usr/bin:/sbin:/bin exec "\$@"' sh "\$@"
END
printf '#!/bin/sh\nexec %s/enter sh "$@"\n' "$PWD" >shell

# Runs a command in the background. As for a unit of Type=notify, it succeeds when the command reports that it is ready.
cat >lib/bin/await-ready <<'END'
#!/usr/bin/env python3
import os, select, socket, subprocess, sys
notices = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
notices.bind("\0ready")
child = subprocess.Popen(sys.argv[1:], env=os.environ | {"NOTIFY_SOCKET": "@ready"}, close_fds=False, start_new_session=True)
with open("pid", "w") as file:
    print(child.pid, file=file)
while not select.select([notices], [], [], 0.1)[0]:
    if child.poll() is not None:
        sys.exit(1)
END

cat >lib/bin/systemctl <<'END'
#!/bin/bash
cd /var/lib
unit=/etc/systemd/system/causeway.service
[ -e $unit ] || unit=/var/lib/causeway.service
# The agent holds the lock for as long as it runs.
is_active() { ! flock -n lock true; }
start() {
  commands=$(sed -n 's/^ExecStartPre=//p; s|^ExecStart=\(/usr/bin/\)\?|exec |p' $unit)
  exec 9>lock
  flock 9
  echo >>starts
  STATE_DIRECTORY=/var/lib/causeway CAUSEWAY_END_WITH_STDIN=1 await-ready setpriv --reuid causeway --regid causeway --clear-groups \
    --inh-caps +net_bind_service --ambient-caps +net_bind_service sh -ec "$commands" <stdin >>"$LOG" 2>&1
}
stop() { ! is_active || kill -INT "$(cat pid)"; flock lock true; }
# With this file, a test interrupts the playbook's command just before the next restart.
if [ "$1" = restart ] && [ -e interrupt ]; then
  rm interrupt
  kill -KILL $PPID
  exit 1
fi
# Any other unit is only a file for each of its states.
if [[ ${2:-} == causeway-* ]]; then
  case $1 in
    show) echo LoadState=loaded; [ -e "$2.started" ] && echo ActiveState=active || echo ActiveState=inactive ;;
    is-enabled) [ -e "$2.enabled" ] && echo enabled ;;
    enable) touch "$2.enabled" ;;
    disable) rm "$2.enabled" ;;
    start) touch "$2.started" ;;
    stop) rm "$2.started" ;;
    *) echo "unknown: $*" >&2; exit 1 ;;
  esac
  exit
fi
case $1 in
  show) echo LoadState=loaded; is_active && echo ActiveState=active || echo ActiveState=inactive ;;
  is-active) is_active ;;
  is-enabled) [ -e enabled ] && echo enabled ;;
  enable) touch enabled ;;
  start) is_active || start ;;
  stop) stop ;;
  restart) stop; start ;;
  daemon-reload) ;;
  *) echo "unknown: $*" >&2; exit 1 ;;
esac
END
printf '#!/bin/sh\ntail -n 15 "$LOG"\n' >lib/bin/journalctl
chmod +x enter shell lib/bin/{await-ready,journalctl,systemctl}
