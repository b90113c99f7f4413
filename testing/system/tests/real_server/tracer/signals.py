"""Starts a child behind the given launcher, signals it, and prints the signals that it has got."""

import os
import signal
import subprocess
import sys

CHILD = """
import signal
wanted = {signal.SIGALRM, signal.SIGXCPU, signal.SIGRTMIN, signal.SIGRTMAX}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print(flush=True)
while (number := signal.sigwait(wanted)) != signal.SIGRTMAX:
    print(number)
"""

command = [*sys.argv[1:], sys.executable, "-c", CHILD]
with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as child:
    child.stdout.readline()
    os.kill(child.pid, signal.SIGALRM)
    os.kill(child.pid, signal.SIGXCPU)
    # These are queued, so a second copy would show.
    os.killpg(child.pid, signal.SIGRTMIN)
    os.kill(child.pid, signal.SIGRTMAX)
    print(sorted(child.stdout.read().split()), child.wait())
