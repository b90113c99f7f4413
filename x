#!/bin/sh
# Installs the prerequisites of a command, then runs `cargo xtask`. See ./x help.
set -eu
cd "$(dirname "$0")"

# Debian packages. docs/admin/admin-guide.md lists them too.
BUILD_PACKAGES="gcc libc6-dev libisal-dev libmimalloc-dev pkg-config"
# The clusters of tests and benchmarks authenticate as a site's do.
MUNGE_PACKAGES="munge libmunge2"
# `./x demo` mounts the buffer, if this machine has FUSE.
DEMO_PACKAGES=
[ ! -e /dev/fuse ] || DEMO_PACKAGES="fuse3 mount"
# Without micromamba, pip provides a client for conda-forge.
CONDA_PACKAGES=
command -v micromamba >/dev/null 2>&1 || CONDA_PACKAGES="python3-pip ca-certificates"
# `./x install` builds a static ISA-L, and takes glibc 2.28 from conda-forge.
INSTALL_PACKAGES="make nasm binutils $CONDA_PACKAGES"
# `./x dist` packs and checks the packages. None of these starts a service.
DIST_PACKAGES="dpkg-dev rpm lintian python3-venv"
# A profile is recorded with the mount, and merged by an LLVM tool.
PGO_PACKAGES="llvm-19 $DEMO_PACKAGES"
# A build for the other architecture.
CROSS_PACKAGES="gcc-aarch64-linux-gnu"
[ "$(uname -m)" != aarch64 ] || CROSS_PACKAGES="gcc-x86-64-linux-gnu"
# Process-level tests trace the server and create network namespaces. The C API tests compile C and
# C++ programs, and run one of them with MPI.
TEST_PACKAGES="strace iproute2 nftables munge libmunge2 g++ mpich libmpich-dev"
# The layouts of the verbs declarations are checked against rdma-core's headers.
TEST_PACKAGES="$TEST_PACKAGES libibverbs-dev librdmacm-dev jq xz-utils libibverbs1 librdmacm1"
# The tests of file identity mount a directory through FUSE.
TEST_PACKAGES="$TEST_PACKAGES bindfs fuse3"
# The tests of a job's mount look for its process, and start containers and fakeroot on it.
TEST_PACKAGES="$TEST_PACKAGES procps bubblewrap fakeroot"
# fincore shows the pages that the mount keeps.
TEST_PACKAGES="$TEST_PACKAGES util-linux-extra"
# Programs that run on the mount. pjdfstest links libacl.
TEST_PACKAGES="$TEST_PACKAGES acl attr libacl1-dev fio git rsync sqlite3 python3 python3-h5py python3-venv"
# Backing file systems. The GlusterFS client package brings the brick server too, and no service.
TEST_PACKAGES="$TEST_PACKAGES mount e2fsprogs xfsprogs glusterfs-client"
# The status page is tested in a browser.
TEST_PACKAGES="$TEST_PACKAGES chromium"
# The S3 tests take SeaweedFS from conda-forge, and create a certificate for it.
TEST_PACKAGES="$TEST_PACKAGES $CONDA_PACKAGES openssl curl"
# `--long` runs HDF5 and PnetCDF on both MPI libraries, and LAMMPS.
LONG_PACKAGES="openmpi-bin libopenmpi-dev libhdf5-mpich-dev libhdf5-openmpi-dev libpnetcdf-dev"
LONG_PACKAGES="$LONG_PACKAGES lammps"
# The QEMU guest runs the host's programs. QEMU, the kernel and the NFS tools are unpacked, not
# installed: see docs/internals/guest.md.
GUEST_PACKAGES="kmod xz-utils e2fsprogs iproute2 libibverbs1 ibverbs-providers librdmacm1"
# The NFS tools read /etc/netconfig, /etc/protocols and /etc/rpc.
GUEST_PACKAGES="$GUEST_PACKAGES mount libtirpc-common netbase"
# A long guest test runs the commands of the playbook accept.
ACCEPT_PACKAGES="python3 perftest rdmacm-utils"
# `./x deploy-test` and `./x slurm-test` boot Debian containers, and reach them over ssh.
DEPLOY_PACKAGES="debootstrap systemd-container openssh-client iproute2 dpkg-dev"
CBINDGEN=0.29.4
CARGO_DENY=0.19.0
NEXTEST=0.9.132
INFERNO=0.12.8
PJDFSTEST=0.2.2
FSX=0.3.2
NODE=26
BIOME=2.6.13
TYPESCRIPT=7.1.2

say() { printf '%s\n' "x: $*" >&2; }
die() { say "$@"; exit 1; }

channel=$(sed -n 's/^channel *= *"\(.*\)"/\1/p' rust-toolchain.toml)

# A shell that was started before rustup was installed lacks rustup's directory in PATH.
cargo_home=${CARGO_HOME:-${HOME:-}/.cargo}
if ! command -v cargo >/dev/null 2>&1 && [ -x "$cargo_home/bin/cargo" ]; then
    PATH="$cargo_home/bin:$PATH"
    export PATH
fi

check_toolchain() {
    if ! command -v cargo >/dev/null 2>&1 && ! command -v rustup >/dev/null 2>&1; then
        die "Rust is not installed. Install rustup (https://rustup.rs) and run this command again; it then installs Rust $channel."
    fi
    # Under rustup, cargo fails here if the toolchain of rust-toolchain.toml is not installed.
    if ! found=$(cargo --version 2>/dev/null); then
        command -v rustup >/dev/null 2>&1 ||
            die "cargo does not start. Install Rust $channel, for example with rustup (https://rustup.rs)."
        say "installing Rust $channel with rustup"
        rustup toolchain install "$channel" --profile minimal --component rustfmt --component clippy >&2 ||
            die "rustup could not install Rust $channel (see above)"
        found=$(cargo --version) || die "cargo still does not start"
    fi
    version=$(echo "$found" | cut -d' ' -f2)
    oldest=$(printf '%s\n%s\n' "$channel" "$version" | sort -V | head -n 1)
    [ "$oldest" = "$channel" ] ||
        die "Rust $channel or later is required, but $version is installed. Install it with rustup (https://rustup.rs), or update your distribution's."
}

# The cargo subcommand $1 comes with the component $2 of the toolchain.
check_component() {
    cargo "$1" --version >/dev/null 2>&1 && return 0
    command -v rustup >/dev/null 2>&1 || die "cargo $1 is missing: install $2 $channel"
    say "installing $2 with rustup"
    rustup component add --toolchain "$channel" "$2" >&2 || die "rustup could not install $2"
}

has_apt() { command -v apt-get >/dev/null 2>&1 && command -v dpkg-query >/dev/null 2>&1; }

# Succeeds if this machine has the program, header or library $1.
probe() {
    case $1 in
        -l*) echo 'int main(void) { return 0; }' | cc -x c - -o /dev/null "$1" ;;
        *.h) echo "#include <$1>" | cc -E - ;;
        *) command -v "$1" || [ -x "/usr/sbin/$1" ] ;;
    esac >/dev/null 2>&1
}

# Names the missing equivalents of Debian packages on another distribution. It installs nothing.
check_other_packages() {
    missing='' names=''
    while read -r package evidence name; do
        case " $* " in *" $package "*) ;; *) continue ;; esac
        probe "$evidence" && continue
        missing="$missing $package"
        case "$names " in *" $name "*) ;; *) names="$names $name" ;; esac
    done <xtask/rhel-packages.txt
    [ -n "$missing" ] || return 0
    remedy="On RHEL, enable the repositories EPEL and CRB, and run: sudo dnf install$names"
    [ -n "$is_optional" ] || die "packages are missing. $remedy"
    say "some tests will be left out. $remedy"
    export BB_MISSING_PACKAGES="$missing"
}

# Installs Debian packages. Without root, a missing one ends the command unless $is_optional is set.
is_optional=
check_packages() {
    if ! has_apt; then
        check_other_packages "$@"
        return 0
    fi
    missing=
    for package in $(echo "$*" | tr ' ' '\n' | sort -u); do
        status=$(dpkg-query -W -f '${Status}' "$package" 2>/dev/null) || status=
        [ "$status" = "install ok installed" ] || missing="$missing $package"
    done
    [ -n "$missing" ] || return 0
    if [ "$(id -u)" != 0 ]; then
        remedy="sudo apt-get update && sudo apt-get install -y --no-install-recommends$missing"
        [ -n "$is_optional" ] || die "Debian packages are missing. Run: $remedy"
        say "some tests will be left out. For all of them, run: $remedy"
        export BB_MISSING_PACKAGES="$missing"
        return 0
    fi
    say "installing Debian packages:$missing"
    export DEBIAN_FRONTEND=noninteractive
    # shellcheck disable=SC2086 # a list of words
    { apt-get -q update && apt-get -q install -y --no-install-recommends $missing; } >&2 ||
        die "apt-get failed (see above)"
}

# Sets $prefix for the crate $1 at version $2 and adds it to PATH. Succeeds if the program $3 is there.
use_tool() {
    prefix="$PWD/target/tools/$1-$2"
    PATH="$prefix/bin:$PATH"
    export PATH
    [ -x "$prefix/bin/$3" ]
}

# Builds the crate $1 at version $2 into $prefix, with the option $3 if there is one. An unoptimised
# build compiles faster and is fast enough.
build_tool() {
    say "building $1 $2 (a few minutes, once)"
    CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
        cargo install "$1" --version "$2" ${3:+"$3"} --locked --debug --quiet --root "$prefix" >&2 ||
        die "cargo could not install $1 (see above)"
}

# Like build_tool, but prefers conda-forge's binary, which installs in seconds.
fetch_tool() {
    say "installing $1 $2 from conda-forge"
    cargo xtask download "$1==$2" "$prefix" >&2 || build_tool "$@"
}

# Copies the program $2 from the Debian package $1 into $prefix, without installing the package.
unpack_tool() {
    say "unpacking $2"
    mkdir -p "$prefix/bin"
    (
        cd "$prefix" &&
            { apt-get -q download "$1" || { apt-get -q update && apt-get -q download "$1"; }; } &&
            dpkg-deb --extract "$1"_*.deb package && mv "package/usr/bin/$2" bin/ &&
            rm -r package "$1"_*.deb
    ) >&2
}

# A test regenerates bb_client.h and compares it with the committed file, so the version must match.
check_cbindgen() {
    [ "$(cbindgen --version 2>/dev/null)" = "cbindgen $CBINDGEN" ] && return 0
    use_tool cbindgen "$CBINDGEN" cbindgen && return 0
    LC_ALL=C apt-cache policy cbindgen-web 2>/dev/null | grep -q "Candidate: ${CBINDGEN}[+-]" &&
        unpack_tool cbindgen-web cbindgen && return 0
    build_tool cbindgen "$CBINDGEN"
}

check_cargo_deny() {
    [ "$(cargo-deny --version 2>/dev/null)" = "cargo-deny $CARGO_DENY" ] && return 0
    use_tool cargo-deny "$CARGO_DENY" cargo-deny || fetch_tool cargo-deny "$CARGO_DENY"
}

# Any later version serves too.
check_nextest() {
    found=$(cargo nextest --version 2>/dev/null | sed -n '1s/^cargo-nextest \([^ ]*\).*/\1/p')
    printf '%s\n' "$NEXTEST" "$found" | sort -V -C && return 0
    use_tool cargo-nextest "$NEXTEST" cargo-nextest ||
        fetch_tool cargo-nextest "$NEXTEST" --no-default-features
}

# inferno draws flame graphs. Its licence is the CDDL, so it is run as a tool and never linked.
check_inferno() {
    command -v inferno-flamegraph >/dev/null 2>&1 && return 0
    use_tool inferno "$INFERNO" inferno-flamegraph || build_tool inferno "$INFERNO"
}

# These test suites are run as tools, and are not linked.
check_suites() {
    use_tool pjdfstest "$PJDFSTEST" pjdfstest || build_tool pjdfstest "$PJDFSTEST"
    use_tool fsx "$FSX" fsx || build_tool fsx "$FSX"
}

# Debian's package is unpacked and not installed, because it would start Prometheus.
check_promtool() {
    use_tool promtool debian promtool && return 0
    command -v promtool >/dev/null 2>&1 && return 0
    unpack_tool prometheus promtool || die "cannot get promtool from Debian's package prometheus (see above)"
}

# Makes mpicc and mpirun those of MPICH. Debian prefers Open MPI if both are installed.
check_mpich() {
    command -v mpirun.mpich >/dev/null 2>&1 || return 0
    use_tool mpich debian mpirun && return 0
    mkdir -p "$prefix/bin"
    for program in mpicc mpirun; do
        printf '#!/bin/sh\nexec %s.mpich "$@"\n' "$program" >"$prefix/bin/$program"
        chmod +x "$prefix/bin/$program"
    done
}

# The linters of the web pages run on Node.js. Any later version serves too.
check_node() {
    found=$(node --version 2>/dev/null) || found=
    printf '%s\n' "$NODE" "${found#v}" | sort -V -C && return 0
    use_tool nodejs "$NODE" node && return 0
    say "installing Node.js $NODE from conda-forge"
    cargo xtask download "nodejs=$NODE" "$prefix" >&2 || die "Node.js $NODE or later is required"
}

check_script_tools() {
    use_tool biome-typescript "$BIOME-$TYPESCRIPT" tsc && return 0
    say "installing biome $BIOME and TypeScript $TYPESCRIPT"
    npm install --global --prefix "$prefix" --ignore-scripts --no-audit --no-fund \
        "@biomejs/biome@$BIOME" "typescript@$TYPESCRIPT" >&2 || die "npm failed (see above)"
}

# Ansible and the Python linters. The environment is rebuilt when their pinned versions change.
check_ansible() {
    check_packages python3-venv
    requirements=ansible/tests/requirements.txt
    use_tool ansible venv ansible-lint && cmp -s "$requirements" "$prefix/requirements.txt" && return 0
    say "installing Ansible and its linters (half a minute, once)"
    { python3 -m venv --clear "$prefix" &&
        "$prefix/bin/pip" install --quiet --disable-pip-version-check --requirement "$requirements"; } >&2 ||
        die "pip could not install $requirements, which needs Python 3.11 or later (see above)"
    cp "$requirements" "$prefix/"
}

# Adds the Debian packages $1, and the tools $2, each of which has a function check_TOOL.
need() {
    packages="$packages $1"
    tools="$tools ${2:-}"
}

# The prerequisites of a step of xtask/src/test.rs.
needs_of_step() {
    case $1 in
        fmt) check_component fmt rustfmt ;;
        tidy | links | guarantees) need git ;;
        licences) need "$CONDA_PACKAGES" cargo_deny ;;
        shell) need "git shellcheck" ;;
        # The hooks run under the Lua of Debian's Slurm.
        lua) need "lua-check lua5.1" ;;
        monitoring) need "$CONDA_PACKAGES" "promtool node script_tools" ;;
        clippy | spdk) check_component clippy clippy && need "$BUILD_PACKAGES" ;;
        # The units and man pages are checked with systemd-analyze and groff.
        packages) need "$BUILD_PACKAGES $MUNGE_PACKAGES dpkg-dev rpm systemd groff-base cmake git python3-venv" ;;
        dist) needs_of_step packages && need "$INSTALL_PACKAGES $DIST_PACKAGES" ;;
        python) need python3-venv ansible ;;
        wheel) need "$BUILD_PACKAGES $INSTALL_PACKAGES git munge libmunge2 python3-venv" ;;
        trainer) need "$BUILD_PACKAGES $CONDA_PACKAGES $DEMO_PACKAGES munge libmunge2" ;;
        ansible) need "$BUILD_PACKAGES git python3-venv" ansible ;;
        seaweedfs) optional="$optional $CONDA_PACKAGES" ;;
        tests) need "$BUILD_PACKAGES" "nextest mpich" && optional="$optional $TEST_PACKAGES" ;;
        more-tests)
            need "$BUILD_PACKAGES $TEST_PACKAGES shellcheck" "nextest cbindgen promtool mpich"
            ;;
        long-tests) needs_of_step more-tests && need "$LONG_PACKAGES" suites ;;
        guest) need "$BUILD_PACKAGES $GUEST_PACKAGES munge libmunge2" ;;
        vm) needs_of_step guest && need "$ACCEPT_PACKAGES" ;;
        portable | install) need "$BUILD_PACKAGES $MUNGE_PACKAGES $INSTALL_PACKAGES $DEMO_PACKAGES" ;;
        upgrade) need "$BUILD_PACKAGES $MUNGE_PACKAGES $DEMO_PACKAGES git" ;;
        *) need "$BUILD_PACKAGES" ;;
    esac
}

# The names in a table of steps. They are read from the source, because xtask is not built yet.
steps_in() {
    sed -n "/^const $1:/,/^];/"'s/.*name: "\([^"]*\)".*/\1/p' xtask/src/test.rs
}

# Installs the prerequisites of the steps that these arguments of `./x test` select.
check_steps() {
    steps=$(steps_in STEPS) only='' previous='' packages="gcc libc6-dev" optional='' tools=''
    for argument; do
        case $previous,$argument in
            *,--list | *,--help | *,-h) return 0 ;;
            *,--rest) steps=$(steps_in REST_STEPS) ;;
            *,--long) steps="$steps $(steps_in REST_STEPS) $(steps_in LONG_STEPS)" ;;
            --only,* | *,--only=*) only="$only,${argument#--only=}" ;;
        esac
        previous=$argument
    done
    for step in $(echo "${only:-$steps}" | tr , ' '); do needs_of_step "$step"; done
    check_packages "$packages"
    # CI must not pass with tests left out.
    case ${CI:-} in '' | 0 | false) is_optional=yes ;; esac
    check_packages "$optional"
    is_optional=
    # pip uses one core and often waits, so it runs beside the other installations. Its second
    # check, below, sets PATH or reports the failure.
    case $tools in *ansible*) check_ansible & ;; esac
    for tool in $tools; do [ "$tool" = ansible ] || "check_$tool"; done
    wait
    case $tools in *ansible*) check_ansible ;; esac
}

# Prints the time of a first build in the profile $1, which takes $2 minutes on the Xeon of
# docs/reference/performance.md.
announce_build() {
    [ -x "${CARGO_TARGET_DIR:-target}/$1/bbd" ] ||
        say "the first build takes about $2 minutes on two slow cores; this machine has $(nproc)"
}

# Without incremental state, line tables and the code that codegen units duplicate, an optimised
# crate takes little more than half the CPU time. All commands use these settings, so that they share
# one debug build. The caller's own values win.
export CARGO_PROFILE_DEV_INCREMENTAL="${CARGO_PROFILE_DEV_INCREMENTAL:-false}"
export CARGO_PROFILE_DEV_DEBUG="${CARGO_PROFILE_DEV_DEBUG:-false}"
export CARGO_PROFILE_DEV_CODEGEN_UNITS="${CARGO_PROFILE_DEV_CODEGEN_UNITS:-1}"

command=${1:-help}
[ $# -gt 0 ] || set -- help
# A client setting such as BB_SERVERS would send the tests to the caller's own cluster.
case $command in
    test | *-test | thrash)
        for name in $(env | sed -nE 's/^((BB|IM|IME)_[A-Z0-9_]*)=.*/\1/p'); do
            case $name in
                BB_TEST_* | BB_THRASH_* | BB_FUZZ_* | BB_GUEST_* | BB_TREE_FILES) ;;
                *) unset "$name" ;;
            esac
        done
        ;;
esac
check_toolchain
# The portable build unpacks a Debian package, and a build with the host's libraries needs less.
case "$command $* " in
    "install "*" --spdk"* | "install "*" --host-libraries "* | "dist "*" --host-libraries "*)
        INSTALL_PACKAGES=binutils
        ;;
    "install "* | "dist "*)
        if ! has_apt; then
            say "without apt-get, the programs link this machine's libraries (--host-libraries)"
            INSTALL_PACKAGES=binutils
            set -- "$@" --host-libraries
        fi
        ;;
esac
case $command in
    test) check_steps "$@" ;;
    pgo) check_packages "$BUILD_PACKAGES" "$MUNGE_PACKAGES" "$INSTALL_PACKAGES" "$PGO_PACKAGES" ;;
    bench)
        check_packages "$BUILD_PACKAGES" "$MUNGE_PACKAGES" "$INSTALL_PACKAGES" "$DEMO_PACKAGES" iproute2
        case " $* " in
            *" --profile "* | *" --profile="*) check_inferno ;;
            *" --python "*) check_packages python3-venv ;;
            *" --mpi "*) check_packages mpich libmpich-dev && check_mpich ;;
            *" --trace "*) check_packages strace ;;
            *" --metadata "* | *" --calls "*) check_packages fuse3 mount iproute2 munge libmunge2 python3-numpy strace ;;
        esac
        ;;
    install)
        case " $* " in *" --debug "*) CARGO_PROFILE_DEV_DEBUG=line-tables-only ;; esac
        check_packages "$BUILD_PACKAGES" "$INSTALL_PACKAGES"
        ;;
    dist)
        case " $* " in
            *" --target"*) DIST_PACKAGES="$DIST_PACKAGES $CROSS_PACKAGES" ;;
        esac
        case " $* " in
            *" --pgo "*) DIST_PACKAGES="$DIST_PACKAGES $PGO_PACKAGES" ;;
        esac
        check_packages "$BUILD_PACKAGES" "$INSTALL_PACKAGES" "$DIST_PACKAGES"
        ;;
    cross-test) check_packages "$BUILD_PACKAGES" "$MUNGE_PACKAGES" "$INSTALL_PACKAGES" "$CROSS_PACKAGES" ;;
    headers) check_packages "$BUILD_PACKAGES" && check_cbindgen ;;
    vm)
        check_packages "$BUILD_PACKAGES" "$MUNGE_PACKAGES" "$GUEST_PACKAGES" "$ACCEPT_PACKAGES"
        case " $* " in
            *" --lustre"*) check_packages munge libmunge2 fuse3 attr libacl1-dev python3 && check_suites ;;
        esac
        ;;
    demo)
        case " $* " in
            *" --appliance "*) check_packages "$BUILD_PACKAGES" "$GUEST_PACKAGES" ;;
            *" --programs"* | *" --help "* | *" -h "*) check_packages "$BUILD_PACKAGES" "$DEMO_PACKAGES" ;;
            *)
                announce_build demo 6
                check_packages "$BUILD_PACKAGES" "$DEMO_PACKAGES"
                ;;
        esac
        ;;
    adhoc-test) check_packages "$BUILD_PACKAGES" "$DEPLOY_PACKAGES" "$DIST_PACKAGES" mpich libmpich-dev && check_mpich ;;
    deploy-test | slurm-test)
        check_packages "$BUILD_PACKAGES" "$DEPLOY_PACKAGES" "$DIST_PACKAGES"
        check_ansible
        ;;
    spdk-test | thrash) check_packages "$BUILD_PACKAGES" "$TEST_PACKAGES" ;;
    *) check_packages "$BUILD_PACKAGES" ;;
esac
[ -x "${CARGO_TARGET_DIR:-target}/debug/xtask" ] || say "building xtask (about a minute, once)"
exec cargo xtask "$@"
