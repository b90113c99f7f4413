#!/bin/bash
# The cases of `./x adhoc-test`. An ordinary user runs those that the argument names.
# shellcheck disable=SC2016 # programs are quoted, and expand their variables later

# shellcheck source=/dev/null
source /srv/burstbay/common.sh
CASES=/srv/burstbay/cases.sh

hosts_are_clean() {
    local host
    for host in bb{1..4}; do
        ssh "$host" '! pgrep -u alice -x "bbd|bbctl"' >/dev/null || return
    done
    [[ -z $(names) ]]
}

servers() { status '[.servers[].host] | join(" ")' "$@"; }
submit() { sbatch --parsable --nodes=4 --output=job.log "${@:2}" --wrap="exec bash $CASES '$1'"; }
in_job() { submit "$1" --wait || { cat job.log >&2 && return 1; }; }

bad_hosts() {
    fails 1 'on 192.0.2.9: ' bbctl adhoc start --scratch --hosts bb1,192.0.2.9,bb3
    await hosts_are_clean
    ssh bb3 touch /var/tmp/blocked
    fails 1 'on bb3: ' bbctl adhoc start --scratch --hostfile hosts --directory /var/tmp/blocked --capacity 64MiB
    await hosts_are_clean
}

sent_mib() { ip -json -stats link show eth0 | jq '.[0].stats64.tx.bytes / 1048576 | floor'; }

local_placement() {
    bbctl adhoc start --scratch --name near --hostfile hosts --placement local --mount-point /bb
    local before
    before=$(sent_mib)
    bbctl adhoc run --name near -- cp data /bb
    (($(sent_mib) - before < 4))
    same "$(status '[.servers[].written_bytes / 1048576 | floor] | join(" ")')" '0 32 0'
    status '.servers[0].address' >/scratch/logs/address
}

refused() {
    BB_INSTANCE=/scratch/alice/.local/state/burstbay/near fails 1 'ermission denied' bbctl ls /
    fails 1 owner bbctl --server "$(</scratch/logs/address)" ls /
}

later_job() {
    srun --nodelist=bb4 bbctl adhoc run --name near -- cmp data /bb/data
    bbctl adhoc stop near
    await hosts_are_clean
}

written_by_rank() {
    bbctl trace report --json run.trace | jq -r '[.processes[] | select(.program | endswith("/dd")) |
        "\(.rank):\(.host):\(.operations.write.bytes)"] + .warnings | sort | join(" ")'
}

traced() {
    local dd=(dd if=/dev/zero of=/dev/null count=20000 status=none) expected
    expected=$(for rank in {0..3}; do echo "$rank:bb$((rank + 1)):10240000"; done | xargs)
    bbctl trace -c run.trace -- srun "${dd[@]}"
    same "$(written_by_rank)" "$expected"
    srun bbctl trace -c run.trace -- "${dd[@]}"
    same "$(written_by_rank)" "$expected"
}

proxies() {
    local host
    for host in bb3 bb4; do
        ssh $host 'mkdir "/var/tmp/of-$(hostname)"'
        echo "FILES.include={/var/tmp/of-$host/**} LAYERS.use={trc,proxy} proxy.host={$host}"
    done >proxy.icf
    bbctl trace -f proxy.icf -c run.trace -- srun --nodelist=bb1,bb2 sh -ec \
        'cp data /var/tmp/of-bb3/$SLURM_PROCID; cp /var/tmp/of-bb3/$SLURM_PROCID /var/tmp/of-bb4'
    ssh bb4 cat /var/tmp/of-bb4/{0,1} | cmp - <(cat data data)
    same "$(ipsctl | grep -c running)" 2
    ipsctl stop --all
    await hosts_are_clean
}

first_job() {
    bbctl adhoc start --scratch --name kept --launcher "$1"
    BB_INSTANCE=kept bbctl cp data bb:/data
    touch ready
    [[ $1 == ssh ]] || await hosts_are_clean
}

second_job() {
    bbctl adhoc run --name kept --mount-point /bb -- srun cmp data /bb/data
    bbctl adhoc stop kept
}

# Servers that srun starts need their job, and those that ssh starts outlast it.
two_jobs() {
    rm -f ready
    submit 'first_job srun' --nodes=2
    await test -e ready
    submit second_job --nodes=2 --wait
    await hosts_are_clean
    in_job 'first_job ssh'
    in_job second_job
    await hosts_are_clean
}

newest_has_written() { (($(status '.servers[3].written_bytes' elastic) > 0)); }

elastic() {
    bbctl adhoc start --scratch --name elastic --hostfile hosts
    start_load elastic
    bbctl adhoc resize elastic --hosts 'bb[1-4]'
    await newest_has_written
    bbctl adhoc resize elastic --hosts bb3,bb4
    finish_load
    same "$(servers elastic)" 'bb3 bb4'
    bbctl adhoc stop elastic
    await hosts_are_clean
}

killed() {
    fails 137 '' bbctl adhoc run --scratch --hostfile hosts --launcher "$1" -- sh -c 'kill -KILL $PPID'
    await hosts_are_clean
}

one_line() {
    bbctl adhoc run --scratch --memory 1GiB --mount-point /bb -- sh -ec '
        squeue --steps | grep burstbay
        srun sh -c "cp data /bb/\$SLURMD_NODENAME"
        for host in bb1 bb2 bb3 bb4; do cmp data /bb/$host; done'
    await hosts_are_clean
}

killed_server() {
    bbctl adhoc start --scratch --geometry 2+1
    same "$(servers)" 'bb1 bb2 bb3 bb4'
    start_load "job-$SLURM_JOB_ID"
    kill -KILL "$(status '.servers[0].agent_pid')"
    await has_state degraded
    finish_load
    bbctl adhoc stop
    await hosts_are_clean
}

# The program writes a checkpoint when it receives SIGTERM.
wait_for_cancel() {
    local options=(--backing saved)
    if [[ $1 == start ]]; then
        bbctl adhoc start "${options[@]}"
        options=(--name "job-$SLURM_JOB_ID")
    fi
    exec bbctl adhoc run "${options[@]}" --mount-point /bb -- bash -c '
        trap "trap \"\" TERM; sleep 1; cp data /bb/checkpoint; exit" TERM
        cp data /bb; touch ready; while :; do sleep 600 & wait; done'
}

cancelled() {
    rm -rf saved ready && mkdir saved
    local job
    job=$(submit "wait_for_cancel $1")
    await test -e ready
    scancel "$job"
    await hosts_are_clean
    cmp data saved/data
    cmp data saved/checkpoint
}

timed_out() {
    rm -rf saved && mkdir saved
    submit 'wait_for_cancel run' --time=1 --wait || grep 'DUE TO TIME LIMIT' job.log
    await hosts_are_clean
    cmp data saved/data
    cmp data saved/checkpoint
}

write_and_exit() {
    bbctl adhoc start --name forgotten --backing saved
    BB_INSTANCE=forgotten bbctl cp data bb:/forgotten
}

forgotten() {
    in_job write_and_exit
    await hosts_are_clean
    cmp data saved/forgotten
}

# MPICH over UCX occasionally hangs in MPI_Finalize.
hercules() {
    same "$(MPIEXEC_TIMEOUT=300 mpirun -f hosts -n 3 /srv/burstbay/calls "$PWD/hosts")" '3 ranks'
    await hosts_are_clean
}

hercules_servers() {
    mpirun -f hosts -n 3 imss-server imss:// 5555 1 bb1 5569 3 "$PWD/hosts" 1 >said &
    await test -s said
    same "$(servers imss-bb1-5569)" 'bb1 bb2 bb3'
    local with=(env IMSS_META_HOSTFILE=hosts LD_PRELOAD=/usr/lib/libimss_posix.so)
    "${with[@]}" cp data /mnt/imss
    ssh bb4 -- "${with[@]}" cmp data /mnt/imss/data
    kill $!
    await hosts_are_clean
}

before_lost_host() {
    bbctl adhoc start --scratch --hostfile hosts --geometry 2+1
    rm -f stop rounds
    setsid --fork bash $CASES 'repeat_fio default; touch verified' &>load.log
    await test -s rounds
}

after_lost_host() {
    rm rounds
    await test -s rounds
    has_state degraded
    touch stop
    await test -e verified
    bbctl adhoc stop
}

cd ~ || exit
[[ -e hosts ]] || printf '%s\n' bb{1..3} >hosts
[[ -e data ]] || head -c 32M /dev/urandom >data
eval "$1"
