#!/bin/bash
# Runs LAMMPS with two ranks on two mounts, kills it, and restarts it from a checkpoint.
# Usage: lammps.sh FIRST_MOUNT SECOND_MOUNT PLAIN_DIRECTORY
set -eu
first=$1
second=$2
plain=$3
export OMP_NUM_THREADS=1

# Without forces, a restart cannot change the rounding of the positions.
cat >"$plain/begin.in" <<'END'
lattice fcc 0.8
region box block 0 12 0 12 0 12
create_box 1 box
create_atoms 1 box
mass 1 1.0
velocity all create 1.5 87287 loop geom
include ${plain}/run.in
END
cat >"$plain/resume.in" <<'END'
read_restart ${checkpoint}
include ${plain}/run.in
END
cat >"$plain/run.in" <<'END'
pair_style zero 1.0
pair_coeff * *
fix move all nve
restart 100 checkpoint.*.mpiio
dump frames all custom/mpiio 20 frames.mpiio id x y z
run ${steps} upto
write_dump all custom/mpiio final.mpiio id xu yu zu modify format float %.5f
END

# Arguments: the directories of the two ranks, and those of LAMMPS.
job() {
    local program=(lmp -screen none -var plain "$plain" "${@:3}")
    exec mpirun.openmpi --allow-run-as-root --oversubscribe --mca pml ob1 --mca btl self,vader \
        --mca oob_tcp_if_include lo --mca mpi_yield_when_idle 1 \
        -n 1 -wdir "$1" "${program[@]}" : -n 1 -wdir "$2" "${program[@]}"
}

job "$first" "$second" -in "$plain/begin.in" -var steps 1000000 &
launcher=$!
until [ -e "$second/checkpoint.400.mpiio" ]; do
    kill -0 $launcher
    sleep 0.05
done
cat /proc/$launcher/task/*/children | xargs kill -KILL
wait $launcher || true

# The checkpoint before the last one is complete. The ranks change their mounts.
(job "$second" "$first" -in "$plain/resume.in" -var checkpoint checkpoint.300.mpiio -var steps 600)
(job "$plain" "$plain" -in "$plain/begin.in" -var steps 600)
test "$(wc -l <"$plain/final.mpiio")" -gt 6912
cmp <(sort "$first/final.mpiio") <(sort "$plain/final.mpiio")
cmp <(tail -n 6912 "$second/frames.mpiio" | sort) <(tail -n 6912 "$plain/frames.mpiio" | sort)
