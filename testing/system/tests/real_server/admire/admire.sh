# shellcheck shell=bash
# Builds the programs of client-lib/admire/tests as the manual describes, and runs them.

admire_flags=(-Wall -Wextra -Werror -g -I ../src/include -L ../lib "-Wl,-rpath,$HOME/../lib")

# admire PROGRAM CASE...
admire() {
    [[ -e $1.bin ]] || cc -D_GNU_SOURCE "${admire_flags[@]}" -o "$1.bin" "../src/admire/$1.c" -pthread -lscord
    if [[ ${BB_TEST_VALGRIND:-} ]]; then
        valgrind -q --error-exitcode=9 --leak-check=full --errors-for-leak-kinds=definite,indirect \
            --show-leak-kinds=definite,indirect --child-silent-after-fork=yes "./$1.bin" "${@:2}"
    else
        "./$1.bin" "${@:2}"
    fi
}

# Each header stands alone in C and C++, and the library has exactly the calls that they declare.
admire_headers() {
    local header
    for header in ../src/include/scord/*.h; do
        echo "#include <scord/${header##*/}>" >header.c
        cc -std=c11 -pedantic "${admire_flags[@]}" -fsyntax-only header.c
        c++ -std=c++11 -pedantic "${admire_flags[@]}" -fsyntax-only -x c++ header.c
    done
    diff <(grep -ohP '\bADM_[a-z0-9_]+(?=\()' ../src/include/scord/*.h | sort -u) \
        <(nm -Dj --defined-only ../lib/libbb_admire.so.1 | grep ^ADM_ | sort)
}

admire_user() {
    c++ "${admire_flags[@]}" -o user.bin -x c++ ../src/admire/user.c -lscord-user
    echo data >mine
    SLURM_JOB_ID=99 ./user.bin mine bb:/mine
    same "$(bbctl cat /mine)" data
    same "$(bbctl ops list --all --job 99 --json | jq '.transfers | length')" 1
    fails 1 /missing ./user.bin bb:/missing mine
}
