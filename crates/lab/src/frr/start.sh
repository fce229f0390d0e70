#!/bin/bash
# Runs FRR with the file frr.conf of the current directory, and exits when one of its daemons does.
# This is the first process of a PID namespace, so its end is also theirs. It has a mount namespace too.
set -eu

# The daemons run as the user frr, who may lack access to the parent directories, and always write to /var/tmp/frr.
chown frr .
mount --no-canonicalize --bind . /var/tmp
cd /var/tmp

start() {
  "/usr/lib/frr/$1" -f /dev/null -i "/var/tmp/$1.pid" -z /var/tmp/zserv --vty_socket /var/tmp -P 0 \
    -F datacenter --log stdout --log-level info "${@:2}" &
  until [ -e "$1.vty" ]; do
    kill -0 $!
    sleep 0.05
  done
}

start zebra
start bfdd --bfdctl /var/tmp/bfd
start bgpd
vtysh --vty_socket . -f frr.conf
wait -n
