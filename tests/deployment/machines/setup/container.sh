#!/bin/bash
# Boots a machine with systemd, and powers it off when standard input ends: container.sh NAME NAMESPACE DEBIAN
# Its disk is in the current directory, and outlasts it.
set -eu
name=$1 namespace=$2 debian=$3
mkdir -p disk work root

# Each systemd needs control groups of its own. They lie below those of the test.
groups=()
while IFS=: read -r _ controller own; do
  case $controller in
    name=systemd) top=/sys/fs/cgroup/systemd ;;
    '') top=/sys/fs/cgroup/unified; [[ -d $top ]] || top=/sys/fs/cgroup ;;
    *) continue ;;
  esac
  groups+=("$top$own/causeway-test-$$")
done </proc/self/cgroup
mkdir "${groups[@]}"

(
  for group in "${groups[@]}"; do echo $BASHPID >"$group/cgroup.procs"; done
  exec unshare --mount sh -ec "
    mount --mkdir -t tmpfs tmpfs /run/systemd
    mount -t overlay overlay -o lowerdir=$debian,upperdir=disk,workdir=work root
    echo $name >root/etc/hostname
    echo 127.0.0.1 localhost $name >root/etc/hosts
    echo 'datasource_list: [NoCloud, None]' >root/etc/cloud/cloud.cfg.d/test.cfg
    exec systemd-nspawn --quiet --register=no --keep-unit --directory root --machine $name --network-namespace-path /run/netns/$namespace \
      --capability CAP_NET_ADMIN --resolv-conf=off --link-journal=no --console=passive --boot"
) </dev/null >>console 2>&1 &
supervisor=$!

cat >enter.part <<END
#!/bin/sh
exec nsenter --all --target "\$(pgrep --parent $supervisor --exact systemd)" env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin sh -c "\$*"
END
# An empty script would look like a machine that has booted.
mv enter.part enter

read -r _ || true
kill "$supervisor"
wait || true
find "${groups[@]}" -depth -type d -delete
