#!/bin/sh
# Runs before a removal or an upgrade. dpkg passes "remove" for a removal, and rpm passes 0.
set -e
unit='@UNIT@'
case $1 in
    remove | 0) ;;
    *) exit 0 ;;
esac
if [ -d /run/systemd/system ]; then
    # The pattern NAME@*.service matches all instances of a template.
    systemctl stop "$(echo "$unit" | sed 's/@/@*/')" || true
fi
if command -v systemctl >/dev/null; then
    systemctl --no-reload --quiet disable "$unit" || true
fi
