#!/bin/sh
# Runs a Burstbay command; see its man page. A site may copy this script and adapt it.
script=$(readlink -f -- "$0") || exit
name=$(basename -- "$script" .sh)
for program in "${script%/*}/$name" "$(command -v "$name")" "/opt/ddn/ime/bin/$name"; do
    if [ -f "$program" ] && [ "$(readlink -f -- "$program")" != "$script" ]; then
        exec "$program" "$@"
    fi
done
echo "$0: cannot find $name; add the directory of Burstbay's programs to PATH" >&2
exit 127
