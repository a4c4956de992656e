#!/usr/bin/env bash
# Mutation tests: breaks the promises of tests/promises.md and of the Raft log, one at a time. Each test that a patch names (`found by: target
# test VARIABLE=...`) must fail and, where an overloaded machine could make it fail too, print the expected message (`it says: pattern`).
# The same test must pass in a control run without the bug.
#
#   tests/mutations/run.sh                      all patches
#   tests/mutations/run.sh rapid-reset server   one patch, and all that unit tests of the servers find
#
# All patches are in a single build, in a separate worktree; the environment variable BROKEN enables one of them. Only the required tests
# are built, and the build is kept. After code has moved or was renamed, refresh.py carries the patches over.
# The tests in tests/faults take a minute each; some need root (to partition servers) or a C compiler.
set -uo pipefail
cd "$(dirname "$0")/../.."
here=$PWD
own=${CARGO_TARGET_DIR:-$here/target}
work=$here/target/mutations
export CARGO_TARGET_DIR=$own/of-mutations
# The tests must start the executable that has the bugs.
unset CAUSEWAY_BIN

# Patch, target, test and variables.
asked=() missing=" $* "
for patch in tests/mutations/*.patch; do
  name=$(basename "$patch" .patch)
  while read -r _ _ where test with; do
    [[ $# == 0 || " $* " == *" $name "* || " $* " == *" $where "* ]] || continue
    asked+=("$name $where $test $with")
    missing=${missing// $name / }
    missing=${missing// $where / }
  done < <(grep '^found by: ' "$patch")
done
if [[ $missing =~ [^\ ] ]]; then echo "neither a patch nor a test executable that finds one:$missing"; exit 2; fi

# Apply all patches, whichever were requested, and write only files that changed since the last run, as cargo compares modification times.
if [[ ! -e $work/.git ]]; then git worktree prune && git worktree add --quiet --detach "$work" HEAD || exit 1; fi
tree=$(
  export GIT_INDEX_FILE=$work.index
  git read-tree HEAD || exit 1
  for patch in tests/mutations/*.patch; do
    git apply --cached "$patch" || { echo "$patch does not apply" >&2; exit 1; }
  done
  git write-tree
) && git -C "$work" read-tree --reset -u "$tree" || exit 1
# Reuse the dependencies that were built for other tests.
if [[ ! -d $CARGO_TARGET_DIR ]]; then
  # Cargo rewrites some of these files in place, so hard links would change the other build too.
  mkdir -p "$CARGO_TARGET_DIR/debug" && cp -a --reflink=auto "$own/debug/build" "$CARGO_TARGET_DIR/debug/"
fi
cd "$work" || exit 1

# The cargo package and target that contain these tests.
is_crate() { grep -q "^causeway-$1 = " Cargo.toml; }
package() {
  case $1 in
    sites | simulation) echo causeway-gateway ;;
    federation) echo causeway ;;
    *) if is_crate "$1"; then echo "causeway-$1"; else echo causeway-tests; fi ;;
  esac
}
target() {
  case $1 in
    certs) echo --lib --test certs ;;
    *) if is_crate "$1"; then echo --lib; else echo "--test $1"; fi ;;
  esac
}
# Include the main package, so that dependencies have the same features as in `cargo test` and are not built again.
selection=(-p causeway)
for where in $(printf '%s\n' "${asked[@]}" | cut -d' ' -f2 | sort -u); do
  read -ra words < <(target "$where")
  selection+=(-p "$(package "$where")" "${words[@]}")
done
mapfile -t selection < <(printf '%s\n' "${selection[@]}" | awk '$0 != "--lib" || !seen++')
built=$(cargo test --locked "${selection[@]}" --no-run 2>&1) || { grep -E '^error' -A9 <<<"$built"; exit 1; }
if [[ " ${selection[*]} " == *" causeway-tests "* ]]; then cargo build --locked --quiet --bin causeway || exit 1; fi
declare -A tests
while read -r executable; do
  name=$(basename "$executable")
  tests[${name%-*}]=$(realpath "$executable")
done < <(sed -n 's/^ *Executable .*(\(.*\))$/\1/p' <<<"$built")

# The executable of a target that has this test. A crate and its integration tests may share a name.
executable_of() {
  local executable
  for executable in "${tests[causeway_$1]:-}" "${tests[$1]:-}"; do
    if [[ $executable && $("$executable" --list --exact "$2") == *"$2: test"* ]]; then echo "$executable"; return; fi
  done
  return 1
}

try() {
  local name where test with executable log says said seed
  read -r name where test with <<<"${asked[$1]}"
  executable=$(executable_of "$where" "$test") || { echo "MISSED $name ($test): $where has no such test"; return; }
  log=$here/target/mutations-$name-$1.log
  says=$(sed -n 's/^it says: //p' "$here/tests/mutations/$name.patch")
  # shellcheck disable=SC2086  # several variables
  run_with() { timeout --foreground 20m env $with "$@" "$executable" --include-ignored --exact "$test" >"$log" 2>&1 </dev/null; }
  run_with BROKEN="$name"
  if ! grep -aq '^test result: FAILED. 0 passed; 1 failed' "$log" || ! grep -aqE "${says:-.}" "$log"; then
    echo "MISSED $name ($test): see $log"
    return
  fi
  said=$([[ $says ]] && grep -aEm1 "$says" "$log" || grep -aA1 -m1 'panicked at' "$log" | tail -n +2)
  # A simulation stops at the seed that fails. Without the bug, it would run all of them, which takes too long.
  seed=$(grep -aoEm1 '^seed [0-9]+' "$log" | cut -d' ' -f2)
  log=${log%.log}-control.log
  if run_with BROKEN=nothing ${seed:+"SEED=$seed" SEEDS=1}; then
    echo "found  $name ($test${with:+ $with}): $(cut -c1-160 <<<"$said")"
  else
    echo "MISSED $name ($test): it fails without the bug, too; see $log"
  fi
}

# Many tests fail only at the end of a long wait, so as many run at a time as in `cargo test`.
results=$here/target/mutations.log
{
  for number in "${!asked[@]}"; do
    while (($(jobs -rp | wc -l) >= $(.cargo/runner printenv RUST_TEST_THREADS))); do wait -n; done
    try "$number" &
  done
  wait
} | tee "$results"
found=$(grep -ac '^found ' "$results")
echo "$found of ${#asked[@]} were found"
grep -a '^MISSED ' "$results"
((found == ${#asked[@]}))
