#!/bin/sh
# Launcher: looks after what the build needs, then hands over to `cargo xtask`. See ./x help.
set -eu
cd "$(dirname "$0")"

# The one list of Debian packages (README.md names them too).
BUILD_PACKAGES="gcc libc6-dev libisal-dev libmimalloc-dev pkg-config"
# Tests of real processes trace the server and make network namespaces; those of the C API compile
# programs in C and C++, and run one with MPI.
TEST_PACKAGES="strace iproute2 munge libmunge2 g++ mpich libmpich-dev"
# The layouts of the verbs declarations are checked against rdma-core's headers.
TEST_PACKAGES="$TEST_PACKAGES libibverbs-dev librdmacm-dev shellcheck"
# The QEMU guest runs the host's programs. QEMU and the kernel are unpacked, not installed: see
# docs/guest.md.
GUEST_PACKAGES="kmod xz-utils e2fsprogs iproute2 libibverbs1 ibverbs-providers librdmacm1"
CBINDGEN=0.29.4

say() { printf '%s\n' "x: $*" >&2; }
die() { say "$@"; exit 1; }

channel=$(sed -n 's/^channel *= *"\(.*\)"/\1/p' rust-toolchain.toml)

# rustup's own folder is not in PATH of a shell that is older than rustup.
cargo_home=${CARGO_HOME:-${HOME:-}/.cargo}
if ! command -v cargo >/dev/null 2>&1 && [ -x "$cargo_home/bin/cargo" ]; then
    PATH="$cargo_home/bin:$PATH"
    export PATH
fi

check_toolchain() {
    if ! command -v cargo >/dev/null 2>&1 && ! command -v rustup >/dev/null 2>&1; then
        die "there is no Rust here. Get rustup (https://rustup.rs), then run this again: it brings Rust $channel itself."
    fi
    # With rustup, cargo in this folder is the toolchain of rust-toolchain.toml, or fails.
    if ! found=$(cargo --version 2>/dev/null); then
        command -v rustup >/dev/null 2>&1 ||
            die "cargo does not start. Install Rust $channel, for example with rustup (https://rustup.rs)."
        say "getting Rust $channel with rustup"
        rustup toolchain install "$channel" --profile minimal --component rustfmt --component clippy >&2 ||
            die "rustup could not get Rust $channel (its message is above)"
        found=$(cargo --version) || die "cargo still does not start"
    fi
    version=$(echo "$found" | cut -d' ' -f2)
    oldest=$(printf '%s\n%s\n' "$channel" "$version" | sort -V | head -n 1)
    [ "$oldest" = "$channel" ] ||
        die "Rust $channel or later is needed, this is $version. Get it with rustup (https://rustup.rs), or update your distribution's."
    if [ "$1" = test ]; then
        for tool in fmt clippy; do
            cargo "$tool" --version >/dev/null 2>&1 && continue
            [ "$tool" = fmt ] && component=rustfmt || component=clippy
            command -v rustup >/dev/null 2>&1 || die "cargo $tool is missing: install $component $channel"
            say "getting $component with rustup"
            rustup component add --toolchain "$channel" "$component" >&2 || die "rustup could not get $component"
        done
    fi
}

check_packages() {
    if ! command -v dpkg-query >/dev/null 2>&1; then
        command -v cc >/dev/null 2>&1 || die "no C compiler here. This is not Debian: install the counterparts of: $*"
        return 0
    fi
    missing=
    # shellcheck disable=SC2048 # each argument is a list of words
    for package in $*; do
        status=$(dpkg-query -W -f '${Status}' "$package" 2>/dev/null) || status=
        [ "$status" = "install ok installed" ] || missing="$missing $package"
    done
    [ -n "$missing" ] || return 0
    if [ "$(id -u)" != 0 ]; then
        die "Debian packages are missing. Run: sudo apt-get update && sudo apt-get install -y --no-install-recommends$missing"
    fi
    say "installing Debian packages:$missing"
    export DEBIAN_FRONTEND=noninteractive
    # shellcheck disable=SC2086 # a list of words
    { apt-get -q update && apt-get -q install -y --no-install-recommends $missing; } >&2 ||
        die "apt-get failed (its message is above)"
}

# The header that is generated is compared with what it would be now.
check_cbindgen() {
    [ "$(cbindgen --version 2>/dev/null)" = "cbindgen $CBINDGEN" ] && return 0
    say "getting cbindgen $CBINDGEN (a minute or two, once)"
    cargo install cbindgen --version "$CBINDGEN" --locked --quiet >&2 ||
        die "cargo could not install cbindgen (its message is above)"
}

command=${1:-help}
[ $# -gt 0 ] || set -- help
check_toolchain "$command"
case $command in
    test) check_packages "$BUILD_PACKAGES" "$TEST_PACKAGES" "$GUEST_PACKAGES" && check_cbindgen ;;
    headers) check_packages "$BUILD_PACKAGES" && check_cbindgen ;;
    vm) check_packages "$BUILD_PACKAGES" "$GUEST_PACKAGES" ;;
    demo)
        case " $* " in
            *" --appliance "*) check_packages "$BUILD_PACKAGES" "$GUEST_PACKAGES" ;;
            *) check_packages "$BUILD_PACKAGES" ;;
        esac
        ;;
    thrash) check_packages "$BUILD_PACKAGES" "$TEST_PACKAGES" ;;
    *) check_packages "$BUILD_PACKAGES" ;;
esac
[ -d target ] || say "building the build tool first: about a minute, once"
exec cargo xtask "$@"
