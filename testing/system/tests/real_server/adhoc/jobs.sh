# shellcheck shell=bash
# The life of a job in an instance, and its ending.
# shellcheck disable=SC2016 # programs are quoted, and expand their variables later
# shellcheck disable=SC2154 # instances.sh sets $lazily

backed=(bbctl adhoc run --memory 320MiB --backing out --mount-point /bb)

late_writers() {
    mkdir -p out
    "${backed[@]}" -- bash -c 'exec > >(sleep 1; cat >/bb/log); seq 9
        setsid -f sh -c "sleep 2; echo daemon >/bb/daemon" >/dev/null'
    same "$(cat out/log out/daemon)" "$(seq 9; echo daemon)"
}

# The wrapper dies of SIGTERM at once. Under nohup, SIGHUP ends nothing.
signalled_wrapper() {
    mkdir -p out
    echo 'trap "sleep 1; echo last >/bb/state; exit" TERM; touch ready; while :; do sleep 0.1; done' >program
    setsid nohup "${backed[@]}" -- sh -c 'bash program; true' >log 2>&1 &
    await test -e ready
    kill -HUP -- -$!
    kill -TERM -- -$!
    local status=0
    wait $! || status=$?
    same "$status $(cat out/state)" '143 last'
}

cut_off_writer() {
    mkdir out
    fails 74 'unsent writes are lost' "${backed[@]}" --time-limit 2s -- sh -c \
        'trap "" TERM; sleep 60 >/bb/log 2>&1 & echo $! >pid'
    kill -KILL "$(cat pid)"
}

declared_outputs() {
    on_new --memory 320MiB -- sh -ec 'bbctl transfer --hold --min-age 1h adhoc:/result adhoc:/copy
        bbctl transfer --hold adhoc:/copy ./held
        bbctl transfer --hold adhoc:/never ./never
        seq 200000 >/bb/result; bbctl cp ime://result copied
        (cd /bb; bbctl transfer --bandwidth 1MiB ./result ~/slow)'
    seq 200000 | cmp - held
    cmp held slow
    fails 74 'is not saved' on_new --memory 320MiB -- sh -ec \
        'echo 1 >/bb/f; bbctl transfer --hold adhoc:/f /proc/f'
    fails 1 'submit it again' bbctl adhoc stop "$(names)"
    BB_INSTANCE=$(names) bbctl transfer adhoc:/f ./repeated
    bbctl adhoc stop "$(names)"
    test -s repeated
    bbctl adhoc start --scratch --memory 320MiB --time-limit 8s
    BB_INSTANCE=default bbctl transfer --hold adhoc:/f ./at-walltime
    echo saved | BB_INSTANCE=default bbctl cp - bb:/f
    await nothing_is_left
    same "$(cat at-walltime)" saved
}

mount_point_on_the_backing_directory() {
    mkdir out
    ln -s out link
    printf '#!/bin/sh\necho old\n' >out/tool
    chmod +x out/tool
    bbctl adhoc run --memory 320MiB --backing link --mount-point link -- bash -ec "$lazily"'
        echo new >out/f; echo new >link/g; [[ $(cat link/f out/g | xargs) == "new new" ]]
        for word in one two; do
            printf "#!/bin/sh\necho $word\n" 1<>out/tool
            [[ $(if [[ $word == one ]]; then out/tool; else PATH=$PWD/link /usr/bin/env tool; fi) == "$word" ]]
        done
        mkdir -p out/a/b; echo closed >out/a/b/f; chmod 0 out/a/b out/a'
    same "$(stat -c %a out/a)" 0
    chmod u+rwx out/a out/a/b
    same "$(cat out/a/b/f)" closed
}

nested_instances() {
    mkdir -p out
    "${backed[@]}" -- sh -ec "$lazily"'echo outer >/bb/f
        bbctl adhoc run --scratch --memory 320MiB --mount-point /in -- sh -ec \
            "bbctl transfer --wait ./out/f adhoc:/f >/dev/null; cat /in/f" >/bb/log'
    same "$(cat out/log)" outer
}

# A full instance ends the session of a killed program early, but never that of a stopped one.
killed_and_stopped_programs() {
    cat >hold.py <<'END'
import os, sys
file = open("/bb/held", "w+b", 0)
file.write(b"x" * int(sys.argv[1]))
os.fsync(file.fileno())
os.unlink("/bb/held")
open("ready", "w").close()
os.kill(os.getpid(), int(sys.argv[2]))
assert os.pread(file.fileno(), 1, 0) == b"x"
END
    on_new --memory 320MiB -- bash -ec 'python3 hold.py 2000000 "$(kill -l STOP)" &
        until [[ -e ready ]]; do sleep 0.1; done
        python3 hold.py 70000000 9 || true
        head -c 70000000 /dev/zero >/bb/again 2>said
        if grep "up to [78] s more" said; then exit 1; fi # A notice is due only after 5 of the 8 s.
        sleep "$0"; kill -CONT $!; wait $!' "$1"
}
