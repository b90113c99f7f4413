#!/bin/sh
# A job script as written for IME: stage in, compute, stage out. It runs in a directory of the mount,
# and its argument is the same directory on the backing file system.
set -eux
backing=$1
PATH=/opt/ddn/ime/bin:$PATH

bytes() { ime-ctl --frag-stat "$PWD/$2" | sed -n "s/^ *$1: //p"; }

seq 500000 >"$backing/input"
ime-prestage -b "$backing/input"
test "$(bytes Clean input)" = "$(wc -c <input)"

mkdir results
sort -rn input >results/output
test "$(bytes Dirty results/output)" = "$(wc -c <input)"

ime-ctl --sync --block --recursive "$PWD/results"
seq 500000 -1 1 | cmp - "$backing/results/output"
test "$(stat -c %u "$backing/results/output")" = "$(id -u)"

ime-release -b -r "$PWD/results"
test "$(bytes Clean results/output)" = 0

# The job has only its user's rights.
if touch ../forbidden; then exit 1; fi
