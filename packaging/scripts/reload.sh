#!/bin/sh
# Runs after an installation, upgrade or removal. It starts and restarts nothing.
set -e
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
