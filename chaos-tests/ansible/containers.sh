# Containers that boot systemd and run sshd, for a script that sources this file first. They share a private network, and install packages
# from a local repository. Their root file system is built once in ANSIBLE_TEST_CACHE; remove that directory to build it again.

CACHE=${ANSIBLE_TEST_CACHE:-/var/tmp/matriarch-ansible}

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# Builds the same Debian release as the host's, from the host's mirror, and downloads the packages that the role installs.
build_root() {
  local suite mirror
  suite=$(. /etc/os-release && echo "$VERSION_CODENAME")
  # shellcheck disable=SC2016
  mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $suite" 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] || fail "apt has no source for Debian $suite. Hint: run apt-get update"
  rm -rf "$CACHE/root" "$CACHE/packages"
  mkdir -p "$CACHE/packages"
  unshare --mount debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,python3,python3-apt,openssh-server,procps \
    "$suite" "$CACHE/root" "$mirror"
  chroot "$CACHE/root" sh -ec 'apt-get clean; apt-get update
    apt-get -y --download-only --no-install-recommends install postgresql pgbackrest pgbouncer ca-certificates'
  mv "$CACHE"/root/var/cache/apt/archives/*.deb "$CACHE/packages"
  (cd "$CACHE/packages" && dpkg-scanpackages . >Packages)
  echo 'deb [trusted=yes] file:/srv/packages ./' >"$CACHE/root/etc/apt/sources.list"
  rm -f "$CACHE"/root/var/lib/apt/lists/*_*
  touch "$CACHE/complete"
}

if [ $$ -ne 1 ]; then
  [ "$(id -u)" = 0 ] || fail "this test requires root"
  hash ansible-playbook systemd-nspawn debootstrap dpkg-scanpackages ssh psql prometheus ||
    fail "a program is missing. Hint: apt install ansible-core systemd-container debootstrap dpkg-dev openssh-client postgresql-client prometheus python3-psycopg2"
  [ -e "$CACHE/complete" ] || { echo "Building the containers' root file system in $CACHE."; build_root >/dev/null; }
  # Every process, mount and network device ends with this PID namespace. Only the cgroups must be removed.
  WORK=$(mktemp -d)
  cgroup=$(findmnt -n -f -t cgroup2 -o TARGET)/matriarch-ansible-$$
  mkdir "$cgroup"
  trap 'echo 1 >"$cgroup/cgroup.kill"; while grep -q "populated 1" "$cgroup/cgroup.events"; do sleep 0.1; done
    find "$cgroup" -depth -type d -delete; rmdir "$WORK"' EXIT
  trap 'exit 1' HUP INT TERM
  (echo 0 >"$cgroup/cgroup.procs" && WORK=$WORK exec unshare --cgroup --mount --net --pid --fork --kill-child --mount-proc "$0" "$@") &
  wait $!
  exit
fi
mount -t tmpfs -o mode=755 tmpfs "$WORK"
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
export LANG=C.UTF-8 LC_ALL=C.UTF-8
ip link set lo up
ip link add br0 type bridge
ip address add 10.0.0.1/24 dev br0
ip link set br0 up
install -d -m 1777 "$WORK/backups"
ssh-keygen -q -t ed25519 -N '' -f "$WORK/key"
printf '%s\n' 'User root' "IdentityFile $WORK/key" 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' 'LogLevel error' \
  'ConnectTimeout 5' >"$WORK/ssh_config"

# Creates the blank container nodeN, with the address 10.0.0.1N. It restarts when it reboots.
boot() {
  local name=node$1 dir=$WORK/node$1
  mkdir -p "$dir"/{upper,work,root}
  mount -t overlay overlay -o "lowerdir=$CACHE/root,upperdir=$dir/upper,workdir=$dir/work" "$dir/root"
  install -D -m 600 "$WORK/key.pub" "$dir/root/root/.ssh/authorized_keys"
  echo "$name" >"$dir/root/etc/hostname"
  echo "127.0.0.1 localhost $name" >"$dir/root/etc/hosts"
  : >"$dir/root/etc/machine-id"
  if ! [ -e "/run/netns/$name" ]; then
    ip netns add "$name"
    ip link add "v$1" master br0 up type veth peer name eth0 netns "$name"
    ip -n "$name" address add "10.0.0.1$1/24" dev eth0
    ip -n "$name" link set eth0 up
  fi
  power_on "$1"
}

# Starts a container that exists.
power_on() {
  local name=node$1 dir=$WORK/node$1
  rm -f "$dir/down"
  [ ! -d "/sys/fs/cgroup/$name" ] || find "/sys/fs/cgroup/$name" -depth -type d -delete
  mkdir "/sys/fs/cgroup/$name"
  (
    set +e
    until
      (echo 0 >"/sys/fs/cgroup/$name/cgroup.procs" && exec systemd-nspawn --boot --directory "$dir/root" --machine "$name" --register no \
        --keep-unit --console pipe --network-namespace-path "/run/netns/$name" --bind-ro "$CACHE/packages:/srv/packages" \
        --bind "$WORK/backups:/srv/backups" \
        --capability CAP_NET_ADMIN,CAP_IPC_LOCK --rlimit "NOFILE=1024:$(ulimit -Hn)" --resolv-conf off --link-journal no)
      [ $? != 133 ]
    do :; done
    touch "$dir/down"
  ) </dev/null >"$WORK/console.$name" 2>&1 &
  await "the start of $name" on "$1" true
}

# Destroys a container with everything on it.
destroy() {
  echo 1 >"/sys/fs/cgroup/node$1/cgroup.kill"
  await "the end of node$1" grep -q 'populated 0' "/sys/fs/cgroup/node$1/cgroup.events"
  await "the end of node$1" test -e "$WORK/node$1/down"
  find "/sys/fs/cgroup/node$1" -depth -type d -delete
  umount "$WORK/node$1/root"
  rm -rf "$WORK/node$1"
}

# Runs shell commands in a container.
on() {
  ssh -n -F "$WORK/ssh_config" "10.0.0.1$1" "set -eo pipefail; $2"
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
