#!/run/guest/bin/busybox sh
# shellcheck shell=dash
# Sends one QMP command to the QEMU that runs this guest, and prints the reply.
# Exits with status 1 if QEMU reports an error.
set -eu

if [ $# -lt 1 ] || [ $# -gt 2 ]; then
    echo "usage: qmp COMMAND [ARGUMENTS-AS-JSON]" >&2
    exit 2
fi
arguments=${2:-'{}'}

exec 4>/run/guest/monitor.lock
flock 4
exec 3<>/run/guest/monitor
# Only the first qmp_capabilities succeeds. Its reply is skipped like events and the greeting.
printf '{"execute":"qmp_capabilities"}\n{"execute":"%s","arguments":%s,"id":"qmp-%s"}\n' \
    "$1" "$arguments" $$ >&3
if ! reply=$(timeout 60 grep -m 1 -e "\"qmp-$$\"" -e 'JSON parse error' <&3); then
    echo "qmp: no reply to $1 within 60 seconds" >&2
    exit 1
fi
printf '%s\n' "$reply" | tr -d '\r'
case $reply in '{"return"'*) ;; *) exit 1 ;; esac
