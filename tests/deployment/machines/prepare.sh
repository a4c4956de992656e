#!/bin/bash
# Makes a machine for the test of the playbook in the current directory: prepare.sh NAME NAMESPACE EXECUTABLE REPOSITORY
set -eu
name=$1 namespace=$2 executable=$3 repository=$4

mkdir -p etc/systemd/system lib/bin
cp -a /etc/{passwd,group,nsswitch.conf,ld.so.cache,alternatives} etc/
sed -i '/^causeway:/d' etc/passwd etc/group
echo 'causeway:x:60123:60123::/var/lib/causeway:/usr/sbin/nologin' >>etc/passwd
echo 'causeway:x:60123:' >>etc/group
echo "127.0.0.1 localhost $name" >etc/hosts
install -d -g 60123 -m 0770 etc/causeway
install -d -o 60123 -g 60123 -m 0750 lib/causeway
install -m 0644 "$repository/packaging/causeway.hcl" etc/causeway/
cp "$repository/src/cli/causeway.service" lib/
touch lib/bin/causeway log
mkfifo lib/stdin

cat >enter <<END
#!/bin/sh
exec nsenter --net=/run/netns/$namespace unshare --mount --uts sh -ec '
  hostname $name; mount --bind $PWD/etc /etc; mount --bind $PWD/lib /var/lib; mount --bind $executable /var/lib/bin/causeway
  LOG=$PWD/log PATH=/var/lib/bin:/usr/sbin:/usr/bin:/sbin:/bin exec "\$@"' sh "\$@"
END
printf '#!/bin/sh\nexec %s/enter python3 "$@"\n' "$PWD" >python

cat >lib/bin/systemctl <<'END'
#!/bin/bash
cd /var/lib
unit=/etc/systemd/system/causeway.service
[ -e $unit ] || unit=/var/lib/causeway.service
# The agent holds the lock for as long as it runs.
start() {
  commands=$(sed -n 's/^ExecStartPre=//p; s|^ExecStart=\(/usr/bin/\)\?|exec |p' $unit)
  exec 9>lock
  flock 9
  STATE_DIRECTORY=/var/lib/causeway CAUSEWAY_END_WITH_STDIN=1 setpriv --reuid causeway --regid causeway --clear-groups \
    --inh-caps +net_bind_service --ambient-caps +net_bind_service sh -ec "$commands" <stdin >>"$LOG" 2>&1 &
  echo $! >pid
}
case $1 in
  show) echo LoadState=loaded; flock -n lock echo ActiveState=inactive || echo ActiveState=active ;;
  is-enabled) [ -e enabled ] && echo enabled ;;
  enable) touch enabled ;;
  start) start ;;
  stop) kill -INT "$(cat pid)"; flock lock true ;;
  restart) kill -INT "$(cat pid)"; start ;;
  daemon-reload) ;;
  *) echo "unknown: $*" >&2; exit 1 ;;
esac
END
chmod +x enter python lib/bin/systemctl
