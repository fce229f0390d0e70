#!/usr/bin/env bash
# One node of the Kubernetes tests: containerd, the kubelet and kube-proxy, in namespaces and cgroups of their own.
#
# Usage: node.sh NAME CGROUP...
#
# node.rs starts it in the node's network namespace, and in a directory with the programs' settings. Killing it ends all
# of the node's processes.
set -euo pipefail

if (($$ != 1)); then
    for cgroup in "${@:2}"; do echo $$ >"$cgroup/cgroup.procs"; done
    exec unshare --cgroup --ipc --mount --uts --pid --fork --kill-child --mount-proc bash "$0" "$1"
fi
hostname "$1"

# Mounted again in the new cgroup namespace, each hierarchy starts at the node's cgroup.
hierarchies=$(findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSTYPE,FS-OPTIONS)
umount --lazy /sys
mount --types sysfs --read-only sysfs /sys
mount --types tmpfs tmpfs /sys/fs/cgroup
while read -r target type options; do
    mount --mkdir --types "$type" --options "$options" "$type" "$target"
    # With version 2, a cgroup that has processes cannot pass controllers on.
    [[ $type != cgroup2 ]] || { mkdir "$target/init" && echo 1 >"$target/init/cgroup.procs"; }
done <<<"$hierarchies"

# Only /proc/sys/net belongs to the node. The rest is the machine's, and becomes read-only.
mount --bind --read-only /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount --options remount,bind,rw /proc/sys/net
# The kubelet insists on these values, which it gets from plain files.
pretend() { echo "$2" >"${1//\//.}" && mount --bind "${1//\//.}" "/proc/sys/$1"; }
pretend kernel/keys/root_maxbytes 25000000
pretend kernel/keys/root_maxkeys 1000000
pretend kernel/panic 10
pretend kernel/panic_on_oops 1
pretend vm/overcommit_memory 1
pretend vm/panic_on_oom 0
for path in /proc/sys/{fs/file-max,kernel/pid_max,vm/swappiness} /sys/module; do
    [[ ! -w $path ]] || { echo "the node could write $path" && exit 1; }
done
mount --bind /dev/null /dev/kmsg

for directory in lib log; do mkdir -p "$directory" && mount --bind "$directory" "/var/$directory"; done
mount --types tmpfs tmpfs /run
mount --make-rshared /

containerd --config containerd.toml &>containerd.out &
until [[ -S /run/containerd/containerd.sock ]]; do sleep 0.2; done
for image in ../images/*.tar; do ctr --namespace k8s.io images import "$image"; done
if [[ -e kubelet.arguments ]]; then
    xargs --arg-file kube-proxy.arguments kube-proxy &>kube-proxy.out &
    xargs --arg-file kubelet.arguments kubelet &>kubelet.out &
    wait
    exit
fi

# For kubeadm, the node has its own /etc, and a stand-in for systemd that runs the kubelet as kubeadm's unit does.
mkdir -p etc etc.work bin
mount --types overlay --options lowerdir=/etc,upperdir=etc,workdir=etc.work overlay /etc
cat >bin/systemctl <<'END'
#!/bin/sh
case $1 in
    start | restart) touch /run/kubelet.wanted ;;
    stop) rm -f /run/kubelet.wanted ;;
    *) exit 0 ;;
esac
[ ! -e /run/kubelet.pid ] || kill "$(cat /run/kubelet.pid)" || true
END
chmod +x bin/systemctl
touch booted
while sleep 1; do
    [[ -e /run/kubelet.wanted ]] || continue
    kubelet --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf --kubeconfig /etc/kubernetes/kubelet.conf \
        --config /var/lib/kubelet/config.yaml &>>kubelet.out &
    echo $! >/run/kubelet.pid
    wait $! || true
    rm /run/kubelet.pid
done
