#!/bin/sh
# Slurm's TaskEpilog. It runs for every task of every job, so it does nothing unless burst_buffer.lua
# has marked the job, and this is its batch step.
[ "${BB_ADM_JOB:-}.${SLURM_STEP_ID:-}" = "${SLURM_JOB_ID:-none}." ] || exit 0
exec "$(dirname -- "$(readlink -f -- "$0")")/task.sh" finish
