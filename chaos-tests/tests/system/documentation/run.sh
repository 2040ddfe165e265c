#!/usr/bin/env bash
# Runs the code blocks of the documentation, unchanged, on a cluster that is installed by following them. Needs root.
# Usage: run.sh MATRIARCH_BINARY POSTGRES_BIN_DIR
# Fails if a block of the files in COVERED is neither run nor listed as not runnable. To cover another guide, add it there.
set -euo pipefail
COVERED=(tutorial.md runbook.md how-to/{install,restart-and-update,renew-certificates,add-or-remove-a-node,change-an-address,several-clusters}.md)

# shellcheck source=machines.sh
. "$(dirname "$0")/machines.sh"
# shellcheck source=blocks.sh
. "$HERE/blocks.sh"

install_matriarch() {
  boot "$1"
  run "$1" 'how-to/install.md|0. Prerequisites|1'
  run "$1" 'how-to/install.md|1. Install the binary|2'
  run "$1" 'how-to/install.md|2. Install the systemd unit|1'
}

sql() { on $N1 "psql -XAt 'host=10.0.0.100 port=5000 user=app connect_timeout=12' -c \"$1\""; }
listed_primary() { on $N1 'matriarch list -f tsv' | awk -F '\t' '$4 == "Leader" { sub(/:.*/, "", $3); print $3 }' | grep .; }
# No leader is listed until a restarted daemon has probed its server.
primary() { for _ in $(seq 100); do listed_primary && return; sleep 0.2; done; fail "no primary is listed"; }
voters() { [ "$(on $N1 'matriarch member list -f tsv' | grep -cE $'\t(voter|leader)\t')" = "$1" ]; }
epoch() { on $N1 'matriarch explain' | sed -nE '1s/.*, epoch ([0-9]+),.*/\1/p' | grep .; }
epoch_exceeds() { [ "$(epoch)" -gt "$1" ]; }
reports() { (on "$1" "matriarch $2" 2>&1 || true) | grep -F -- "$3"; }

# Waits until the cluster is healthy, checks that it has every row, and adds one.
rows=0
check() {
  await "a healthy cluster" on $N1 'matriarch status'
  await "${1:-3} voters" voters "${1:-3}"
  [ "$(sql 'SELECT count(*) FROM t')" = $rows ] || fail "rows were lost"
  sql 'INSERT INTO t VALUES (1)' >/dev/null
  rows=$((rows + 1))
}

block 'tutorial.md|1. Install the package|1' >/dev/null # the binary is given
block 'tutorial.md|1. Install the package|2' >/dev/null # the binary is given
block 'tutorial.md|2. Create the cluster|1' >/dev/null  # run with more options, from the installation guide
block 'how-to/install.md|1. Install the binary|1' >/dev/null # the binary is given

for machine in $N1 $N2 $N3; do install_matriarch $machine; done
run_init 'how-to/install.md|3. Generate node files, certificates and passwords|1'
run $N1 'how-to/install.md|3. Generate node files, certificates and passwords|2'
run $N1 'how-to/install.md|4. Start the cluster|1'
await "a healthy cluster" on $N1 'matriarch status'
run $N2 'how-to/install.md|4. Start the cluster|2'
run $N2 'tutorial.md|2. Create the cluster|2'
run "$(primary)" 'tutorial.md|3. Connect a client|1'
for machine in $N1 $N2 $N3; do await "the database" on $machine 'sudo -u postgres psql -c "" app'; done
run $N2 'tutorial.md|3. Connect a client|2' 'CREATE TABLE t (id int)'
run $N2 'how-to/install.md|5. Test the installation|1' '\conninfo'
on $N2 "psql -c '' 'host=db.example.com hostaddr=10.0.0.100 port=5000 user=app sslmode=verify-full sslrootcert=/etc/matriarch/ca.crt'"
# shellcheck disable=SC2016
on $N1 'grep -x "CapPrm:.0*" "/proc/$(pgrep -x matriarch-proxy)/status"' || fail "the proxy has capabilities"
run "$(primary)" 'how-to/install.md|5. Test the installation|2'
check
before=$(epoch)
run "$(primary)" 'tutorial.md|4. Cause a failover|1'
# If the daemon has not been restarted yet, the fence and the election each take an epoch.
await "the failover" epoch_exceeds "$before"
check
run $N1 'tutorial.md|4. Cause a failover|2'

# The virtual IP is removed although the daemon hangs, and although the service does not run as root.
hung=$(primary)
on "$hung" "kill -STOP \$(cat /run/matriarch.pid)"
await "the guard's notification" grep -F 'fence-notice: the primary' "$WORK"/journal.*
! grep -F 'fence-notice: vip:' "$WORK"/journal.* || fail "the virtual IP was not removed"
on "$hung" "kill -CONT \$(cat /run/matriarch.pid)"
check
on $N1 "journalctl() { :; }; $(block 'runbook.md|Runbook|1')"

# A node file that would lock out replication changes nothing.
on $N2 "cp /etc/matriarch/node.yml /run/node.yml; sed -i '/^postgresql:/a\  pg_hba: [local all all peer, hostssl all all all scram-sha-256]' /etc/matriarch/node.yml"
reports $N2 'reload node2 --force' 'would lock out replication to node1'
on $N2 'systemctl reload matriarch'
await "the rejection" reports $N1 status '[setting-rejected]'
on $N2 'grep "replication replicator 10.0.0.11/32" /var/lib/postgresql/cluster1/pg_hba.conf'
on $N2 'cat /run/node.yml >/etc/matriarch/node.yml; systemctl reload matriarch'

# A binary that cannot run replaces nothing; a good one replaces every process.
for machine in $N1 $N2 $N3; do on $machine 'install /bin/false /usr/bin/matriarch'; done
await "the warning" on $N1 '(./matriarch status || true) | grep -c "\[binary-outdated\]" | grep -x 3'
on $N1 '(./matriarch restart --rolling --force 2>&1 || true) | grep "the daemon was not replaced"'
for machine in $N1 $N2 $N3; do run $machine 'how-to/install.md|1. Install the binary|2'; done
run $N1 'how-to/restart-and-update.md|Updating Matriarch|1' y
check
for machine in $N1 $N2 $N3; do
  on $machine '! (ls -l /proc/[0-9]*/exe 2>&1 || true) | grep "matriarch (deleted)"' || fail "$machine still runs the old binary"
done

# The files of another cluster replace nothing.
files() { on $N1 'cat /etc/matriarch/* /var/lib/matriarch/pgpass*' | cksum; }
refuses() { (run_printed "$1" 2>&1 || true) | grep -F "$2" || fail "not refused: $1"; }
before=$(files)
refuses "matriarch init --scope other $N1 $N2 $N3" 'node.yml exists and differs'
refuses 'matriarch init --scope other --renew' 'lacks this CA'
refuses "matriarch init --output same-name --port-offset 20 $N1 $N2 $N3" 'holds a database cluster'
refuses "matriarch init --scope nested --port-offset 20 --data-dir /var/lib/postgresql/cluster1/new $N1 $N2 $N3" 'is inside one'
several='how-to/several-clusters.md|Run several clusters on the same machines'
for machine in $N1 $N2 $N3; do run $machine "$several|1"; done
run_init "$several|2"
await "a healthy second cluster" run $N2 "$several|3"
refuses "matriarch init --scope same-ports --port-offset 10 $N1 $N2 $N3" 'another cluster has port 2232'
run_printed 'matriarch init --scope cluster2 --renew'
run $N3 "$several|3" | grep cluster2
for machine in $N1 $N2 $N3; do on $machine 'systemctl stop matriarch@cluster2' & done
wait
[ "$(files)" = "$before" ] || fail "the files of the first cluster have changed"
check

run_init 'how-to/renew-certificates.md|Renew certificates|1'
# A node that is added later gets a password that has changed since `init`.
on "$(primary)" "sudo -u postgres psql -c \"ALTER ROLE replicator PASSWORD 'changed'\""
for machine in $N1 $N2 $N3; do
  on $machine "sed -i \"/username: replicator/{n;s/'.*'/'changed'/}\" /etc/matriarch/node.yml; systemctl reload matriarch"
done
install_matriarch $N4
run_init 'how-to/add-or-remove-a-node.md|Adding a node|1'
await "the new standby" on $N4 'matriarch list | grep "node4.*streaming"'
check
run $N1 'how-to/add-or-remove-a-node.md|Removing a member|1' y | grep 'Voters after the removal: node1, node2, node3.'
destroy $N4
rm -r "$WORK/home/cluster1/node4"
check
on $N1 '! grep 10.0.0.14 /var/lib/postgresql/cluster1/pg_hba.conf' || fail "a removed member is still admitted"

run $N1 'runbook.md|The data directory is rejected|1'
check
run $N1 'runbook.md|The Raft store is damaged|1'
check

for machine in $N1 $N2 $N3; do on $machine 'systemctl stop matriarch' & done
wait
for machine in $N1 $N2 $N3; do on $machine 'rm -r /var/lib/matriarch/node*; systemctl start matriarch'; done
await "the hint" reports $N1 list 'matriarch bootstrap'
run $N1 'runbook.md|Every Raft directory is lost|1' cluster1
check

await "the last row on node1" on $N1 "[ \"\$(sudo -u postgres psql -XAt app -c 'SELECT count(*) FROM t')\" = $rows ]"
crash $N2
crash $N3
run $N1 'runbook.md|Recovery from one surviving node|1' cluster1
await "a primary without a standby" reports $N1 status synchronous_mode_strict_suspended
run $N2 'runbook.md|Recovery from one surviving node|2'
on $N3 "$(block 'runbook.md|Recovery from one surviving node|2' | sed s/node2/node3/g)"
check

for machine in $N2 $N3; do crash $machine; done
for machine in $N2 $N3; do on $machine 'rm -r /var/lib/matriarch/* /var/lib/postgresql/cluster1; systemctl start matriarch'; done
await "the hint" reports $N1 list 'matriarch recover'
run $N1 'runbook.md|Most machines were replaced|1' cluster1
check

# With another voter down, a moved member waits and keeps its Raft store.
on $N2 'systemctl stop matriarch'
on $N3 "ip address del $N3/24 dev eth0; ip address add 10.0.0.23/24 dev eth0"
ln -s $N3 "$WORK/machines/10.0.0.23"
run_init "how-to/change-an-address.md|Change a member's address|1"
await "the message" grep 'waiting for a majority of the other voters' "$WORK/journal.13"
on $N3 'test ! -e /var/lib/matriarch/node3/removed-store'
on $N2 'systemctl start matriarch'
await "the new address" reports $N1 'member list -f tsv' 10.0.0.23:2222
check
# Its vote counts, and the old one does not.
crash $N1
await "a failover" on $N2 "psql 'host=10.0.0.100 port=5000 user=app connect_timeout=12' -c 'SET statement_timeout = 3000' -c 'CREATE TABLE IF NOT EXISTS u ()'"

check_coverage
