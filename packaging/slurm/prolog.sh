#!/bin/bash
# Slurm's Prolog, for sites without burst_buffer.lua: stages a batch job in, on its first node.
# It always exits with status 0, because Slurm would drain the node for a user's mistake.
set -uo pipefail
# shellcheck source=packaging/slurm/node.sh
source "$(dirname -- "$(readlink -f -- "$0")")/node.sh"

rm -f -- "$record"
# This command asks no server, so the other nodes of a large job add no load to the controller.
[[ $(scontrol show hostnames "${SLURM_NODELIST:?}" | sed -n 1p) == "${SLURMD_NODENAME:?}" ]] || exit 0
if ! read_job "$SLURM_JOB_ID"; then
    logger --tag burstbay --priority warning "cannot read the job $SLURM_JOB_ID; it is not staged"
    exit 0
fi
# burst_buffer.lua stages this job.
[[ -z $directives ]] || exit 0

directives=$(scontrol write batch_script "$job" - 2>/dev/null | sed -n '/^[[:space:]]*[^#[:space:]]/q; p')
grep -q '^[[:space:]]*#BB_LUA' <<<"$directives" || exit 0

if ! stage_on_node in; then
    scancel "$(selector)"
    # scancel returns before slurmd knows of it, and slurmd cannot be asked. If the prolog ended
    # first, the job would start for a moment, and truncate the file that has the reason.
    sleep 5
elif [[ $(job_fields "$job" %T) != COMPLETING ]]; then
    # A job that was cancelled meanwhile never runs, so nothing of it may be discarded.
    mkdir -p -- "${record%/*}"
    restarts=$(restart_count)
    (umask 077 && declare -p restarts job uid user array task name directory directives >"$record")
fi
exit 0
