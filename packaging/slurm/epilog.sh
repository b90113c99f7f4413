#!/bin/bash
# Slurm's Epilog, for sites without burst_buffer.lua: stages out a job that prolog.sh has staged in.
# It always exits with status 0, because Slurm would drain the node for a user's mistake.
set -uo pipefail
# shellcheck source=packaging/slurm/node.sh
source "$(dirname -- "$(readlink -f -- "$0")")/node.sh"

[[ -e $record ]] || exit 0
# shellcheck source=/dev/null
source "$record"
wait_for_processes "${SLURMD_NODENAME:?}"
stage_on_node out || hold_successors
if is_requeued; then
    # slurmd skips the prolog of a job that returns within seconds. Its next epilog needs the record.
    # Slurm has not yet counted a restart that the exit status causes.
    count=$(restart_count)
    restarts=$((count > restarts ? count : restarts + 1))
    declare -p restarts >>"$record"
else
    rm -f -- "$record"
fi
exit 0
