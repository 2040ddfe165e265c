#!/usr/bin/env bash
# Follows docs/from-patroni.md, there and back, on Debian's Patroni, etcd and vip-manager, while a client writes through the virtual IP.
# Needs root. Usage: patroni.sh MATRIARCH_BINARY POSTGRES_BIN_DIR
set -euo pipefail
COVERED=(from-patroni.md)
# shellcheck source=machines.sh
. "$(dirname "$0")/machines.sh"
# shellcheck source=blocks.sh
. "$HERE/blocks.sh"
VIP=10.0.0.100
VERSION=$(basename "$(dirname "$2")")
declare -A NAME=([$N1]=pg-a [$N2]=pg-b [$N3]=pg-c)
export PATRONICTL_CONFIG_FILE=/etc/patroni/config.yml
export -n PGPASSWORD

sql() { psql -XAtq "host=$VIP user=app password=$PGPASSWORD dbname=postgres connect_timeout=2" -c "$1"; }
holders() { for machine in $N1 $N2 $N3; do on $machine "ip -o address | grep -q ' $VIP/'" && echo $machine; done | xargs || true; }
held_by() { [ "$(holders)" = "$1" ]; }
writes() { local before; before=$(wc -l <"$WORK/acknowledged"); sleep 0.5; (($(wc -l <"$WORK/acknowledged") > before)); }
streams() { on "$1" "sudo -u postgres psql -XAtc \"SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'\" | grep -x 2"; }

# Checks that the client writes on this machine, and reports its sessions and its longest pause since the last call.
reported=1
report() {
  await "the address on $2" held_by "$2"
  await "a write" writes
  read -r sessions pause < <(tail -n +$reported "$WORK/acknowledged" |
    awk -F '|' 'NF < 2 { next } !seen[$2]++ { n++ } last && $1 - last > most { most = $1 - last } { last = $1 } END { print n, most }')
  reported=$(wc -l <"$WORK/acknowledged")
  echo "=== ($SECONDS s) $1: $sessions sessions, longest pause $pause ms"
}

ip address add 10.0.0.1/24 dev br0
for machine in $N1 $N2 $N3; do
  boot $machine
  on $machine "ip -ts monitor address >$WORK/addresses.$machine &
    ip route add default via 10.0.0.1
    mount -t tmpfs tmpfs /var/log
    install -d -o postgres /var/log/postgresql
    rm -rf /etc/postgresql/* /var/lib/postgresql/*
    install matriarch /usr/bin; install -m 644 configs/matriarch.service /etc/systemd/system
    etcd --name ${NAME[$machine]} --data-dir /var/lib/etcd/test --enable-v2 \
      --listen-peer-urls http://$machine:2380 --initial-advertise-peer-urls http://$machine:2380 \
      --listen-client-urls http://$machine:2379 --advertise-client-urls http://$machine:2379 \
      --initial-cluster pg-a=http://$N1:2380,pg-b=http://$N2:2380,pg-c=http://$N3:2380 >$WORK/etcd.$machine 2>&1 &
    echo 'etcd: {hosts: \"$N1:2379,$N2:2379,$N3:2379\"}' >/etc/patroni/dcs.yml
    unshare --uts sh -c 'hostname ${NAME[$machine]}; pg_createconfig_patroni --vip=$VIP --endpoint=http://$machine:2379 $VERSION main'
    mv /etc/patroni/$VERSION-main.yml /etc/patroni/config.yml
    cp /etc/patroni/$VERSION-main.vip /etc/default/vip-manager
    sed -i -E 's/^#( +- host +all +all +10\.0\.0)/\1/; s/^( +password:)\$/\1 secret/; s/loop_wait: 10/loop_wait: 2/; s/ttl: 30/ttl: 20/
      s/retry_timeout: 10/retry_timeout: 5/' /etc/patroni/config.yml"
done
on $N1 'systemctl start patroni'
await "Patroni's primary" curl -sf $N1:8008/primary
for machine in $N1 $N2 $N3; do on $machine 'systemctl start patroni; systemctl start vip-manager'; done
await "Patroni's standbys" streams $N1
on $N1 "sudo -u postgres psql -qc \"CREATE ROLE app LOGIN PASSWORD '$PGPASSWORD'; CREATE TABLE t (at bigint); GRANT ALL ON t TO app\""
await "the address" sql 'SELECT 1'
while :; do
  psql -XAtq "host=$VIP user=app password=$PGPASSWORD dbname=postgres connect_timeout=2 tcp_user_timeout=10000" 2>>"$WORK/client" <<<"
    INSERT INTO t VALUES (extract(epoch FROM clock_timestamp()) * 1000) RETURNING at, pg_backend_pid() || '@' || pg_postmaster_start_time() \watch 0.02" || true
  sleep 0.05
done >"$WORK/acknowledged" &
report Patroni $N1

step() { run "$1" "from-patroni.md|$2"; }
healthy() { await "a healthy cluster" on $N1 'matriarch status'; }
block 'from-patroni.md|Migration report|1' >/dev/null # run with more options, in the procedure
block 'from-patroni.md|Migration report|2' >/dev/null # the same
block 'from-patroni.md|Migration report|3' >/dev/null # an excerpt of a file
block 'from-patroni.md|Choosing ttl|1' >/dev/null       # the same
block 'from-patroni.md|Your scripts|1' >/dev/null         # would hide Patroni's own program

section=$(block 'from-patroni.md|vip-manager|1')
for machine in $N1 $N2 $N3; do
  step $machine 'Migration procedure|1' >"$WORK/report" || grep -q 'raft.password: still has the example value' "$WORK/report"
  [ "$(grep -cF "$section" "$WORK/report")" = 2 ] || fail "migrate has not found both files of vip-manager: $(cat "$WORK/report")"
  on $machine 'sed -i s/change-me-peer-secret/one-long-secret-on-every-node/ /etc/matriarch/node.yml'
  on $machine 'cat >>/etc/matriarch/node.yml' <<<"$section"
  step $machine 'Migration procedure|2' >/dev/null
done
step $N1 'Migration procedure|3'
for machine in $N2 $N3; do step $machine 'Migration procedure|4'; done
step $N1 'Migration procedure|5'
for machine in $N2 $N3; do step $machine 'Migration procedure|6'; done
# The adoption takes longer than 2 s, as on a busy machine.
on $N3 'kill -STOP $(cat /run/matriarch.pid)'
step $N1 'Migration procedure|6'
sleep 3
on $N3 'kill -CONT $(cat /run/matriarch.pid)'
# The client's session is older than the commit hold, until the switchover ends it.
await "the adoption" on $N1 '(matriarch status || true) | grep -x "WARNING: cluster .*: commits-cancelable"'
for machine in $N1 $N2 $N3; do step $machine 'Migration procedure|7'; done
await "the expiry of the leader key" sh -c "curl -s $N1:2379/v2/keys/postgresql-common/$VERSION-main/leader | grep 'Key not found'"
sleep 2
report migration $N1
((sessions == 1)) || fail "the client lost its connection: $(cat "$WORK/client")"

on $N1 'matriarch switchover --candidate pg-b --force' >/dev/null
healthy
report switchover $N2

step $N1 'Rolling back to Patroni|1'
for machine in $N1 $N3 $N2; do step $machine 'Rolling back to Patroni|2'; done
await "Patroni's leader" curl -sf $N2:8008/leader
for machine in $N1 $N3 $N2; do step $machine 'Rolling back to Patroni|3'; done
step $N1 'Rolling back to Patroni|4'
report rollback $N2
((sessions <= 2)) || fail "the client lost its connection more than once: $(cat "$WORK/client")"
# Replays the kernels' notifications. vip-manager's own switchover is not covered: its instances poll independently.
! grep -F " $VIP/" "$WORK"/addresses.* | sed 's/:/ /' | sort -s -k 2,2 | awk '
  { if (/Deleted/) delete held[$1]; else held[$1]; n = 0; for (machine in held) n++ } n > 1' | grep . || fail "two machines had the address"
await "Patroni's switchover" on $N1 'patronictl switchover --candidate pg-c --force | grep Successfully'
report "Patroni's switchover" $N3

# A daemon that is started by mistake leaves a server of Patroni alone.
await "a restart" on $N1 'patronictl restart "'"$VERSION"'-main" pg-a --force | grep Success'
on $N1 'patronictl pause --wait; systemctl stop patroni' >/dev/null
on $N1 'timeout 20 sudo -u postgres matriarch run /etc/matriarch/node.yml 2>&1 || true' >"$WORK/mistake"
grep -q 'Patroni manages the server' "$WORK/mistake" || fail "the daemon has not refused: $(cat "$WORK/mistake")"
on $N1 'sudo -u postgres psql -c ""'

grep -F '|' "$WORK/acknowledged" | cut -d '|' -f 1 | sort -u >"$WORK/expected"
lost=$(sql 'SELECT at FROM t' | sort -u | comm -13 - "$WORK/expected" | wc -l)
((lost == 0)) || fail "$lost acknowledged rows are missing"
echo "none of $(wc -l <"$WORK/expected") acknowledged rows is missing"
check_coverage
