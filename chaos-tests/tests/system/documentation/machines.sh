# Machines made of namespaces, for run.sh. Each has its own network address, processes, /etc, /usr, /var/lib and /run.
# `ssh`, `scp`, `sudo` and `systemctl` on them are the stand-ins in bin/.

# Creates the machine with this address. Its first process only reaps orphans.
boot() {
  local dir=$WORK/machines/$1 device=v${1##*.} pid
  rm -rf "$dir"
  mkdir -p "$dir"
  # shellcheck disable=SC2016
  unshare --mount --net --ipc --pid --fork --kill-child --mount-proc bash -ec '
    for top in /etc /usr /var/lib; do
      mkdir -p "$1$top/upper" "$1$top/work"
      mount -t overlay overlay -o "lowerdir=$top,upperdir=$1$top/upper,workdir=$1$top/work" "$top"
    done
    mount -t tmpfs -o mode=755 tmpfs /run
    mount -t tmpfs tmpfs /dev/shm
    rm -rf /etc/matriarch /var/lib/matriarch /var/lib/postgresql/cluster1
    mkdir -p /etc/systemd/system
    install -d -o postgres -g postgres -m 2775 /run/postgresql
    install -m 755 "$2"/bin/* /usr/local/bin
    touch "$1/booted"
    while :; do sleep 1000 & wait; done' init "$dir" "$HERE" &
  pid=$!
  disown
  await "the start of $1" test -e "$dir/booted"
  pgrep -P "$pid" >"$dir/pid"
  ip link add "$device" type veth peer name eth0 netns "$(cat "$dir/pid")"
  ip link set "$device" master br0 up
  on "$1" "ip link set lo up; ip link set eth0 address 02:00:00:00:00:${1##*.} up; ip address add $1/24 dev eth0"
}

# Destroys a machine with everything on it.
destroy() {
  ip link delete "v${1##*.}"
  kill -KILL "$(cat "$WORK/machines/$1/pid")"
  rm "$WORK/machines/$1/pid"
}

# Kills all processes of a machine, as a power failure would, and keeps its files.
crash() {
  on "$1" 'rm -f /run/matriarch.*; kill -KILL -1'
}

# Runs shell commands on a machine.
on() {
  "$HERE/bin/ssh" "$1" "set -eo pipefail; $2"
}

# Repeats a command until it succeeds.
await() {
  local what=$1 deadline=$((SECONDS + 150))
  shift
  until "$@" >"$WORK/last-attempt" 2>&1; do
    ((SECONDS < deadline)) || fail "timed out waiting for $what: $(cat "$WORK/last-attempt")"
    sleep 0.5
  done
}

fail() {
  echo "FAILED: $*" >&2
  exit 1
}
