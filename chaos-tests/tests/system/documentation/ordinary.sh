#!/usr/bin/env bash
# Installs a cluster with the commands that `init` prints on machines as their distributions set them up, and runs a drill. Needs root.
# Usage: ordinary.sh MATRIARCH_BINARY POSTGRES_BIN_DIR names|ipv6
set -euo pipefail
# shellcheck source=machines.sh
. "$(dirname "$0")/machines.sh"

for n in 1 2 3; do
  machine=10.0.0.1$n
  boot $machine
  ln -s $machine "$WORK/machines/db$n"
  ln -s $machine "$WORK/machines/fd00::1$n"
  on $machine 'install matriarch /usr/bin; install -m 644 configs/matriarch.service /etc/systemd/system'
  if [ "$3" = names ]; then
    # As on Debian: the own name is a loopback address, and the reverse lookup of the others returns their long names.
    { echo 127.0.0.1 localhost; for m in 1 2 3; do echo "10.0.0.1$m db$m.example.com db$m"; done; } |
      sed "s/^$machine/127.0.1.1/" | on $machine 'rm -f /etc/hosts; cat >/etc/hosts'
  else
    # IPv6 only, with the directories of Red Hat.
    on $machine "ip address flush dev eth0 scope global; ip address add fd00::1$n/64 dev eth0 nodad"
    on $machine 'rm -rf /var/lib/postgresql; install -d -o postgres -g postgres -m 700 /var/lib/pgsql'
    on $machine "sed -i 's|:/var/lib/postgresql:|:/var/lib/pgsql:|' /etc/passwd"
  fi
done
check() { on "$1" "sudo -u postgres matriarch check ${2:-/etc/matriarch/node.yml}" 2>&1; }
# Checks a copy of the first node's file that this `sed` script has changed.
expect() {
  on $N1 "sed -E \"$1\" /etc/matriarch/node.yml | install -o postgres -m 600 /dev/stdin /run/other.yml"
  check $N1 /run/other.yml >"$WORK/checked" || true
  grep -F -- "$2" "$WORK/checked" || fail "check has not reported $2: $(cat "$WORK/checked")"
}

if [ "$3" = names ]; then
  run_printed "matriarch init --bin-dir $2 --clients 10.1.0.0/16 db1 db2 db3"
else
  on $N1 'matriarch init -o /run/there 10.0.0.1 >/dev/null; grep "data_dir: ./var/lib/pgsql/cluster1" /run/there/node1/node.yml'
  run_printed "matriarch init --bin-dir $2 --proxy --vip fd00::100/64 fd00::11 fd00:0::12 [fd00::13]"
fi
await "a healthy cluster" on $N1 'matriarch status'
# The machine that runs the test may be overloaded.
! grep -hE ',[0-9]{3} (WARNING|ERROR):' "$WORK"/journal.* | grep -vE 'overloaded|\blate\b|real-time' || fail "a clean start has logged warnings"
check $N2 | tee "$WORK/checked"
! grep -vE 'shared_buffers|^configuration is valid' "$WORK/checked" || fail "check reports more than the real risks"

primary=10.0.0.1$(on $N1 'matriarch list -f tsv' | awk -F '\t' '$4 == "Leader" { print substr($2, 5) }')
on "$primary" 'matriarch drill --crash --force'
on "$primary" 'matriarch explain' | tee "$WORK/explained"
grep -F 'PostgreSQL was killed by signal 9' "$WORK/explained"

if [ "$3" = names ]; then
  # The names move to a name server that never responds. Then the primary's machine fails, and returns.
  for machine in $N1 $N2 $N3; do
    on $machine 'cp /etc/hosts /run/hosts; sed -i /^10/d /etc/hosts; rm -f /etc/resolv.conf; echo nameserver 10.0.0.99 >/etc/resolv.conf
      ip neighbor add 10.0.0.99 lladdr 02:00:00:00:00:99 dev eth0'
  done
  await "a healthy cluster" on $N1 'matriarch status'
  primary=10.0.0.1$(on $N1 'matriarch list -f tsv' | awk -F '\t' '$4 == "Leader" { print substr($2, 5) }')
  survivor=$([ "$primary" = $N1 ] && echo $N2 || echo $N1)
  crash "$primary" || true
  await "the failover" on $survivor "matriarch list -f tsv | grep -P '\tstreaming\t' && matriarch list -f tsv | grep -v db${primary: -1} | grep -P '\tLeader\t'"
  await "the proxy" on $survivor "pg_isready -h $survivor -p 5000"
  on "$primary" 'systemctl start matriarch'
  await "a healthy cluster" on $survivor 'matriarch status'
  for machine in $N1 $N2 $N3; do on $machine 'cp /run/hosts /etc/hosts'; done
fi

on $N1 'systemctl stop matriarch'
expect "s/^  password: .*/  password: another-long-secret/" 'is running, but the handshake failed'
expect "s/connect_address: .*:5432.*/connect_address: other.example.com:5432/" 'is not issued to other.example.com, so standbys'
expect "s|data_dir: '/var/lib/postgresql/|&absent-|; s|(ssl_key_file: ).*|\1/etc/absent.key|" 'ssl_key_file: /etc/absent.key cannot be read'
expect "s|(ssl_cert_file: ).*|\1/etc/matriarch/ca.crt|" "does not belong to PostgreSQL's certificate"
expect "s|(sslrootcert: ).*|\1/etc/absent.crt|" 'sslrootcert: could not read /etc/absent.crt'
on $N1 'matriarch init -o /run/foreign 10.0.0.1 >/dev/null; install -m 644 /run/foreign/node1/ca.crt /run/foreign.crt'
expect "s|(sslrootcert: ).*|\1/run/foreign.crt|" 'standbys would reject'
expect "/hostssl replication/d" 'does not admit replication from'
expect "s|data_dir: '/var/lib/postgresql|data_dir: '/srv/absent|" 'error: postgresql.data_dir: cannot write to /srv'
if [ "$3" = names ]; then
  expect "s/'\*:5432'/db1:5432/" 'error: postgresql.connect_address: the other nodes cannot connect to db1'
  on $N2 'systemctl stop matriarch'
  expect '' 'note: raft.partner_addrs: db2:2222 is not running'
  grep -x 'configuration is valid' "$WORK/checked"
else
  expect "s/'\*:8008'/0.0.0.0:8008/" 'error: restapi.connect_address: the other nodes cannot connect to fd00::11'
  expect "s/self_addr: .*/self_addr: '[fd00::99]:2222'/" 'error: raft.self_addr: is not an address of this machine'
fi
echo "passed in $SECONDS s"
