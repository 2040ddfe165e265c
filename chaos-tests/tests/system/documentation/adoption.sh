#!/usr/bin/env bash
# Follows docs/how-to/adopt-a-server.md, there and back, with a server of pg_createcluster whose settings, access rules and data must survive.
# Needs root. Usage: adoption.sh MATRIARCH_BINARY POSTGRES_BIN_DIR
set -euo pipefail
COVERED=(how-to/adopt-a-server.md)
# shellcheck source=machines.sh
. "$(dirname "$0")/machines.sh"
# shellcheck source=blocks.sh
. "$HERE/blocks.sh"
VERSION=$(basename "$(dirname "$2")")
CONF=/etc/postgresql/$VERSION/main
export -n PGPASSWORD

# Runs a block of the guide, with the installed version of PostgreSQL, on a machine or on the administrator's own.
step() {
  local commands
  commands=$(block "${COVERED[0]}|$2" | sed -E "s/\b15\b/$VERSION/g")
  echo "=== ($SECONDS s) on $1: $2" >&2
  if [ "$1" = own ]; then
    (cd "$WORK/home" && PATH=$HERE/bin:$WORK/home:$PATH bash -eo pipefail -c "$commands")
  else
    on "$1" "$commands"
  fi </dev/null
}
admin() { on "$1" 'cd /; sudo -u postgres psql -XAtq -v ON_ERROR_STOP=1' <<<"$2"; }
app() { psql -XAtq "host=$1 user=app password=$PGPASSWORD dbname=${3:-shop} connect_timeout=2" -c "$2"; }

ip address add 10.0.0.1/24 dev br0
install -d -o postgres "$WORK/archive"
for machine in $N1 $N2 $N3; do
  boot $machine
  on $machine "mount -t tmpfs tmpfs /var/log
    rm -rf /etc/postgresql/* /var/lib/postgresql/*
    install matriarch /usr/bin; install -m 644 configs/matriarch.service /etc/systemd/system
    localedef -i de_DE -f UTF-8 de_DE.UTF-8
    pg_createcluster $([ $machine != $N1 ] || echo --locale de_DE.UTF-8 -o lc_messages=C) $VERSION main" >/dev/null
done
on $N1 "cat >$CONF/conf.d/shop.conf" <<EOF
listen_addresses = '*'
max_connections = 317
max_prepared_transactions = 5
wal_level = logical
shared_preload_libraries = 'pg_stat_statements'
pg_stat_statements.max = 1234
include '../costs.conf'
synchronous_commit = remote_apply
password_encryption = md5
archive_mode = on
archive_command = 'cp %p $WORK/archive/%f'
EOF
on $N1 "echo 'host all app 10.0.0.1/32 reject' >>$CONF/pg_hba.conf
  sed -i '1i hostssl shop app 10.0.0.0/24 md5' $CONF/pg_hba.conf
  echo 'random_page_cost = 1.3' >$CONF/costs.conf
  echo 'staff root app' >>$CONF/pg_ident.conf
  pg_ctlcluster $VERSION main start"
admin $N1 "ALTER SYSTEM SET work_mem = '13MB'; ALTER SYSTEM SET max_locks_per_transaction = 99; ALTER SYSTEM SET wal_keep_size = '300MB';
  CREATE ROLE app LOGIN PASSWORD '$PGPASSWORD'; ALTER ROLE app SET statement_timeout = '7s'; CREATE DATABASE shop OWNER app;"
on $N1 "pg_ctlcluster $VERSION main restart"
app $N1 "CREATE TABLE t (word text PRIMARY KEY); INSERT INTO t SELECT 'ä' || md5(n::text) FROM generate_series(1, 10000) n"

# Everything that must survive.
describe() {
  admin "$1" "SELECT 'setting', name, setting FROM pg_settings ORDER BY name COLLATE \"C\";
    SELECT 'rule', type, database, user_name, address, netmask, auth_method, options, error FROM pg_hba_file_rules
      WHERE NOT user_name && '{replicator,rewind}' ORDER BY line_number;
    SELECT 'role', a, s.setconfig FROM pg_authid a LEFT JOIN pg_db_role_setting s ON setrole = a.oid
      WHERE rolname NOT IN ('replicator', 'rewind') ORDER BY rolname;
    SELECT 'database', datname, datcollate, datctype FROM pg_database ORDER BY datname;"
  on "$1" "grep -v '^#' $CONF/pg_ident.conf"
  app "$1" "SELECT 'data', count(*), md5(string_agg(word, '' ORDER BY word)) FROM t"
}
describe $N1 >"$WORK/before"

# Compares a server with the original. The second argument matches the names of the settings that may differ.
compare() {
  describe "$1" >"$WORK/after"
  diff <(grep -vE "^setting\|($2)\|" "$WORK/before") <(grep -vE "^setting\|($2)\|" "$WORK/after") || fail "$1 differs from the original server"
  ! app "$1" 'SELECT 1' postgres 2>"$WORK/refusal" && grep -q 'pg_hba.conf rejects' "$WORK/refusal" || fail "$1 ignores the reject rule"
  local segment
  segment=$(admin "$1" "SELECT pg_walfile_name(pg_create_restore_point('test')); SELECT FROM pg_switch_wal()" | grep .)
  await "the archiving of $segment" test -e "$WORK/archive/$segment"
}
MANAGED='cluster_name|dynamic_library_path|restart_after_crash|session_preload_libraries|synchronous_standby_names|wal_log_hints|wal_retrieve_retry_interval'
healthy() { await "a healthy cluster" on $N1 'matriarch status'; }

for machine in $N2 $N3; do step $machine '1. Prepare the machines|1'; done
step own '2. Generate the node files|1' >/dev/null
# The files of init would replace settings, which check reports.
sed '/^postgresql:/a\  config_dir: '"$CONF" "$WORK/home/cluster1/node1/node.yml" | sed "s|/etc/matriarch|$WORK/home/cluster1/node1|" >"$WORK/unedited.yml"
on $N1 "matriarch check $WORK/unedited.yml || true" >"$WORK/checked"
grep -q 'own values of .*ssl_cert_file.*max_connections' "$WORK/checked" || fail "check has not warned: $(cat "$WORK/checked")"
step own '2. Generate the node files|2'
step $N1 '3. Copy the configuration|1'
step own '3. Copy the configuration|2'
# This standby must get the configuration with its clone.
on $N2 "rm -r $CONF/*"
for machine in $N2 $N3; do step $machine '4. Start the cluster|1'; done
stopped=$(date +%s%3N)
step $N1 '4. Start the cluster|2'
await "a write" app $N1 'CREATE TABLE u (id int)'
echo "=== no writes for $(($(date +%s%3N) - stopped)) ms"
healthy
! on $N1 'matriarch show-config' | grep suspended || fail "strict mode is still suspended"
step $N1 '4. Start the cluster|3'
compare $N1 "$MANAGED"
! on $N1 "pg_ctlcluster $VERSION main start" 2>"$WORK/refusal" && grep -q disabled "$WORK/refusal" || fail "Debian may start the server"

on $N1 'matriarch switchover --candidate node2 --force' >/dev/null
healthy
compare $N2 "$MANAGED"
app $N2 'INSERT INTO u VALUES (1)'

# The roles and rules suffice for a failover, after which the former primary rejoins.
crash $N2
await "a failover" on $N1 "matriarch list | grep -E 'node[13].*Leader.*running'"
on $N2 'systemctl start matriarch'
healthy
on $N1 "matriarch list | grep 'node1.*Leader' || matriarch switchover --candidate node1 --force" >/dev/null
healthy

step $N1 'Rolling back|1'
for machine in $N1 $N2 $N3; do step $machine 'Rolling back|2'; done
step $N1 'Rolling back|3'
compare $N1 ''
[ "$(app $N1 'INSERT INTO u VALUES (2); SELECT count(*) FROM u')" = 2 ] || fail "a row was lost"
! admin $N1 'SELECT slot_name FROM pg_replication_slots' | grep . || fail "a replication slot remains"
check_coverage
