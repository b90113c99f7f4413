#!/bin/bash
# Makes Slurm's licences for the buffer follow `bbadm health`. While the buffer accepts no writes, a
# reservation holds all of them: jobs that ask for one wait, and running jobs continue.
set -uo pipefail
# shellcheck source=packaging/slurm/common.sh
source "$(dirname -- "$(readlink -f -- "$0")")/common.sh"

# Updates the licence $1. The other arguments go to `bbadm health`.
follow() {
    local licence=$1 reservation=$1-unavailable total reserved reason
    total=$(scontrol --oneliner show licenses) || return
    total=$(awk -v name="LicenseName=$licence" '$1 == name { print substr($2, 7) }' <<<"$total")
    if [[ -z $total ]]; then
        echo "Slurm has no licence $licence; add it to Licenses in slurm.conf" >&2
        return 1
    fi
    reserved=$(scontrol --oneliner show reservations) || return
    reserved=$(awk -v name="ReservationName=$reservation" '$1 == name { print $0 " " }' <<<"$reserved")
    if reason=$(bbadm health --timeout 10 "${@:2}" 2>&1); then
        [[ -n $reserved ]] || return 0
        scontrol delete ReservationName="$reservation" && echo "released the licence $licence"
    elif [[ -z $reserved ]]; then
        scontrol create reservation ReservationName="$reservation" StartTime=now Duration=infinite \
            Users=root Licenses="$licence:$total" Flags=LICENSE_ONLY >/dev/null &&
            echo "withdrew the licence $licence: $reason"
    elif [[ $reserved != *" Licenses=$licence:$total "* ]]; then
        scontrol update ReservationName="$reservation" Licenses="$licence:$total"
    fi
}

status=0
for entry in $BB_SLURM_LICENCES; do
    case $entry in
        *=*) follow "${entry%%=*}" --slice "${entry#*=}" ;;
        *) follow "$entry" ;;
    esac || status=1
done
exit "$status"
