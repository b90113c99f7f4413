#!/bin/sh
# Runs the Burstbay command that has this script's name without ".sh". See its man page.
script=$(readlink -f -- "$0") || exit
exec "${script%.sh}" "$@"
