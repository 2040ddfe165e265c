# Machines made of namespaces, for a script with the arguments MATRIARCH_BINARY POSTGRES_BIN_DIR, which sources this file first.
# Each has its own network address, processes, /etc, /usr, /var/lib and /run.
# `ssh`, `scp`, `sudo` and `systemctl` on them are the stand-ins in bin/.

if [ $$ -ne 1 ]; then
  # Every process, mount and network device ends with this PID namespace.
  WORK=$(mktemp -d)
  trap 'rmdir "$WORK"' EXIT
  WORK=$WORK unshare --mount --net --pid --fork --kill-child --mount-proc "$0" "$@"
  exit
fi
HERE=$(dirname "$(realpath "$0")")
ROOT=$HERE/../../../..
mount -t tmpfs -o mode=755 tmpfs "$WORK"
mkdir "$WORK/home" "$WORK/proc"
mount --bind /proc "$WORK/proc"
cp "$1" "$WORK/home/matriarch"
cp -r "$ROOT/configs" "$WORK/home"
unset "${!MATRIARCH_@}"
export PATH=/usr/local/bin:$2:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 LC_ALL=C.UTF-8 PGPASSWORD=change-me
trap '[ $? -eq 0 ] || tail -n 15 "$WORK"/journal.* | cut -c 1-300' EXIT
ip link add br0 type bridge
ip link set br0 up
N1=10.0.0.11 N2=10.0.0.12 N3=10.0.0.13 N4=10.0.0.14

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

# Runs `matriarch init` on the administrator's machine, and then the commands that it prints.
run_printed() {
  local command= line
  (cd "$WORK/home" && PATH=$HERE/bin:$WORK/home:$PATH && bash -eo pipefail -c "$1" | sed -n 's/^  //p' >"$WORK/printed" &&
    while IFS= read -r line; do
      command+=$line$'\n'
      [[ $line == *'&&' ]] || { bash -c "$command" </dev/null || exit; command=; }
    done <"$WORK/printed")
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
