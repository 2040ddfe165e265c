# The code blocks of the files in the array COVERED, for a script that has sourced machines.sh.

# Prints a line `FILE|HEADING|NUMBER|TEXT` for each line of each code block.
blocks() {
  (cd "$ROOT/docs" && awk '
    /^ *```/ { inside = !inside; number += inside; next }
    inside { print FILENAME "|" heading "|" number "|" $0; next }
    /^#/ { heading = $0; sub(/^#+ /, "", heading); number = 0 }' "${COVERED[@]}")
}

# Prints the block with this key, and records it as covered.
block() {
  echo "$1" >>"$WORK/covered"
  blocks | grep -F "$1|" | cut -d '|' -f 4- || fail "there is no block $1"
}

# Runs a block on a machine. Its standard input answers the prompts.
run() {
  local commands
  commands=$(block "$2")
  echo "=== ($SECONDS s) on $1: $2" >&2
  on "$1" "$commands" <<<"${3:-}"
}

# Runs a block with `matriarch init` on the administrator's machine, and then the commands that it prints.
run_init() {
  local commands
  commands=$(block "$1")
  echo "=== ($SECONDS s) $1" >&2
  run_printed "$commands"
}

# Fails unless every block was run, or fetched with `block`.
check_coverage() {
  local missing
  missing=$(blocks | cut -d '|' -f 1-3 | sort -u | grep -vxFf "$WORK/covered" || true)
  [ -z "$missing" ] || fail "these blocks are not tested: $missing"
  echo "all blocks passed in $SECONDS s"
}
