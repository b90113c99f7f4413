#!/bin/bash
# The examples of "Your first job" and of the user guide in release 0.5. It runs in an empty
# directory, with the cluster's settings and BFS in its environment.
set -euo pipefail

dir=$USER/first-job
mkdir -p "$BFS/$dir/input" "$BFS/$dir/output"
seq 100000 | shuf >"$BFS/$dir/input/numbers"
bbctl prestage -r "bb:/$dir/input"
bbctl run --mount-point /bb -- sort -n -o "/bb/$dir/output/sorted" "/bb/$dir/input/numbers"
bbctl sync -r "bb:/$dir/output"
seq 100000 | cmp - "$BFS/$dir/output/sorted"
bbctl purge -r "bb:/$dir"

mkdir results
seq 1000 >results/file
bbctl cp -r results bb:/run1
bbctl frag-stat -r -s bb:/run1
bbctl sync --force buffer /run1/file
cmp results/file "$BFS/run1/file"
bbctl purge -r bb:/run1
bbctl rm -r bb:/run1
test ! -e "$BFS/run1"
bbctl df
