//! Write-back trees as an unprivileged user works in them. See docs/users/write-back-trees.md.

use super::{ALICE, ROOT, Site};
use crate::support::cluster::{server, spec};
use crate::support::mount::can_mount;
use crate::support::programs::preload_library;

/// `same A B` compares names, contents, modes, owners, times and links.
const SAME: &str = r#"
    list() {
        (cd "$1"; find . -name .burstbay-hidden.tree -prune -o -printf '%p %y %m %U %G %T@ %l\n' \
            -type f -printf '%p %n %s\n' | sort)
    }
    same() { diff <(list "$1") <(list "$2"); diff -r --no-dereference -x .burstbay-hidden.tree "$1" "$2"; }
"#;

#[test]
fn real_write_back_trees_follow_the_manual() {
    if !can_mount() || !crate::support::is_root() {
        return;
    }
    let mut site = Site::new(
        spec([1, 2, 1, 1, 1].map(|shards| server(1, 256).with_shards(shards)).into()),
        true,
    );
    site.install(&preload_library());
    tools(&mut site);
    commands(&site);
    conflicts(&site);
    direct_changes(&site);
    recursive_changes(&site);
    forced_ends(&site);
    moved_directories(&site);
    self_copies(&site);
    transfers(&site);
    staging(&site);
}

fn tools(site: &mut Site) {
    site.prints(
        r#"mkdir -p source/lib; cd source
           for n in $(seq 12); do echo "int f$n(void) { return $n; }" >lib/f$n.c; done
           echo 'int f7(void); int main(void) { return f7(); }' >main.c
           ln -s lib/f1.c link; ln main.c twin.txt; mkfifo pipe; chmod 2750 lib; touch -d 2001-02-03 main.c
           tar cf ../source.tar --exclude pipe .
           mkdir $CSCRATCH/w; bbctl tree write-back /w
           cat >../build <<'END'
mkdir $1; cd $1; tar xpf $OUTSIDE/source.tar
git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm first
cc -c lib/*.c; ar rcs lib.a *.o; rm *.o; cc main.c lib.a -o main; git gc -q; git fsck
END
           sh -e ../build $CSCRATCH/w/mounted
           bbctl run --preload --mount-point $OUTSIDE/absent -- sh -e ../build $OUTSIDE/absent/w/preloaded
           ls -A $SCRATCH/w; $CSCRATCH/w/preloaded/main || echo $?"#,
        "7\n",
    );
    // The names were acknowledged, so they survive the loss of power of all servers.
    (0..5).for_each(|index| site.cluster.kill(index));
    (0..4).for_each(|index| site.cluster.spawn(index));
    site.prints(
        &format!("{SAME} bbctl sync -r /; same $CSCRATCH/w $SCRATCH/w; git -C $SCRATCH/w/mounted fsck
                  cd $CSCRATCH/w; rm -r preloaded/lib; mv mounted/lib lib; chmod 500 lib; : >mounted/main.c
                  ime-ctl --sync -Rb .; same $CSCRATCH/w $SCRATCH/w"),
        "",
    );
    site.cluster.spawn(4);
    site.cluster.wait_until_full(120);
}

fn commands(site: &Site) {
    site.prints(
        r#"cd $CSCRATCH; mkdir c; bbctl tree write-back /c; bbctl tree list | awk '/\/c$/ {print $1, $2}'
           mkdir c/d; echo data >c/d/f; echo temporary >c/gone; rm c/gone; ln -s d c/link
           bbctl frag-stat -rs /c | tail -n 1; bbctl df | tail -n 1; bbadm cluster status | grep ^names
           bbctl purge -r /c 2>&1 | grep -o 'left 4 unpublished names'
           bbctl sync /c/d/f; (cd $SCRATCH/c; echo *); ime-sync -Rb $SCRATCH/c; (cd $SCRATCH/c; echo *)"#,
        "write-back active\n4 unpublished names in write-back trees\nwrite-back trees: 4 unpublished names\n\
         names    4 unpublished in write-back trees\nleft 4 unpublished names\nd\nd link\n",
    );
    site.fails("bbctl tree write-back /w/lib", 1, "/w");
    site.fails(
        "cd $CSCRATCH; mkdir -p full/x; bbctl tree write-back /full",
        1,
        "the directory must be empty",
    );
    site.fails("cd $CSCRATCH; exec 3>>c/d/f; bbctl tree off /c", 1, "a file in the tree is open");
    site.as_user(ALICE, || {
        site.fails("bbctl tree off /c", 1, "only an administrator or the owner")
    });
    site.prints("mkdir $CSCRATCH/c/empty", "");
    site.as_user(ROOT, || {
        site.prints(
            "bbadm cluster flush; stat -c %u $SCRATCH/c/empty",
            "synced 0 B in 0 files, and published 1 name; no dirty data is left\n4241\n",
        );
    });
    site.prints("echo last >$CSCRATCH/c/last; bbctl tree off /c; ls -A $SCRATCH/c | xargs; cat $CSCRATCH/c/last", "d empty last link\nlast\n");
}

fn conflicts(site: &Site) {
    site.fails(
        "echo own >$CSCRATCH/w/f; echo foreign >$SCRATCH/w/f; bbctl sync -r /w",
        1,
        "cannot sync '/w/f': conflict: another file had this name",
    );
    site.prints("bbctl sync -r /w; cat $SCRATCH/w/f $SCRATCH/w/f.conflict-1", "own\nforeign\n");
    site.fails(
        "bbctl purge /w/f; rm $SCRATCH/w/f; echo new >$CSCRATCH/w/f",
        1,
        "Input/output error",
    );
    site.prints("rm $CSCRATCH/w/f; bbctl sync -r /w", "");
    site.fails(
        "cd $CSCRATCH; mkdir e; bbctl tree write-back /e; mkdir e/d; cd e/d; : >f; bbctl tree off /e; ls",
        2,
        "Stale file handle",
    );
}

fn direct_changes(site: &Site) {
    site.fails(r"cd $CSCRATCH; mkdir run archive; bbctl tree write-back /run; mkdir run/d; echo first >run/d/f
        bbctl sync -r /run; mv $SCRATCH/run/d $SCRATCH/archive; echo second >>run/d/f; bbctl sync -r /run", 1, "conflict: the file was moved directly");
    site.prints(r"bbctl sync -r /run; echo late >$CSCRATCH/run/g; cd $SCRATCH; chmod 700 run
        mv run run.1; mkdir -p run/d; echo third >$CSCRATCH/run/d/f; bbctl tree off /run.1; bbctl sync -r /run
        stat -c %a run.1; cat archive/d/f run.1/{d/f,g} run/d/f | xargs", "700\nfirst first second late third\n");
}

/// A script of root also changes the staging directory.
fn recursive_changes(site: &Site) {
    site.prints(
        "cd $CSCRATCH; mkdir r; bbctl tree write-back /r; echo 1 >r/f; bbctl sync -r /r",
        "",
    );
    for script in ["chmod -R g+rX,o-w $SCRATCH/r", "chown -R 4241 $SCRATCH/r"] {
        site.as_user(ROOT, || site.prints(script, ""));
        site.prints(
            "for n in $(seq 20); do mktemp -p $CSCRATCH/r; done >/dev/null; bbctl sync -r /r",
            "",
        );
    }
    site.prints("bbctl tree off /r; ls $SCRATCH/r | grep -c ^tmp", "40\n");
}

/// A forced end that discards a file fails, also by the previous path and for a hidden file.
fn forced_ends(site: &Site) {
    const LOSE: &str = "echo old >$CSCRATCH$f; bbctl sync $f; bbctl purge $f; echo new >>$CSCRATCH$f; rm $SCRATCH$f";
    site.prints("cd $CSCRATCH; mkdir x y; bbctl tree write-back /x /y", "");
    site.prints(&format!("f=/x/f; {LOSE}; bbctl sync -r /x 2>&1 | wc -l || true"), "1\n");
    site.prints("mv $SCRATCH/x $SCRATCH/x.1; mkdir $SCRATCH/x; bbctl sync -r /y", "");
    site.fails("bbctl tree off --force /x", 1, "cannot sync '/x.1/f'");
    site.as_user(ROOT, || {
        site.prints(&format!("mkdir -m 700 $CSCRATCH/y/d; f=/y/d/f; {LOSE}"), "");
    });
    site.fails("bbctl tree off --force /y", 1, "files that you cannot see were discarded");
    site.prints("bbctl tree list | grep -c ' /[xy]' || true", "0\n");
}

/// The kernel cannot move its name of a directory during a rename.
fn moved_directories(site: &Site) {
    site.prints(r#"cd $CSCRATCH; mkdir -p from/d/e to; before=$(stat -c %i from/d); bbctl mv /from/d /to/d
        perl -e 'rename "to/d", "from/d" or die $!'; ls from/d; test $(stat -c %i from/d) = $before"#, "e\n");
}

/// A published file has another inode number on the backing file system.
fn self_copies(site: &Site) {
    site.prints("echo data >$CSCRATCH/w/s; bbctl sync /w/s; bbctl purge /w/s", "");
    site.fails("cp $SCRATCH/w/s $CSCRATCH/w/s", 1, "Device or resource busy");
    site.fails("cp -f $SCRATCH/w/s $CSCRATCH/w/s", 1, "Device or resource busy");
    for paths in ["$SCRATCH/w/s $OUTSIDE/absent/w/s", "$OUTSIDE/absent/w/s $SCRATCH/w/s"] {
        let script =
            format!("bbctl run --preload --no-mount --mount-point $OUTSIDE/absent -- cp {paths}");
        site.fails(&script, 1, "Device or resource busy");
    }
    for paths in ["$SCRATCH/w/s bb:/w/s", "bb:/w/s $SCRATCH/w/s"] {
        site.fails(&format!("bbctl cp {paths}"), 1, "same file");
    }
    site.prints(
        "cp $SCRATCH/w/s $CSCRATCH/w/t; cat $CSCRATCH/w/{s,t} $SCRATCH/w/s",
        "data\ndata\ndata\n",
    );
}

fn transfers(site: &Site) {
    site.prints(
        r#"cd $OUTSIDE; mkdir -p in/empty; echo 1 >in/f; ln -s f in/link
           bbctl transfer --wait $PWD/in bfs:/w/in >/dev/null; bbctl transfer --wait $PWD/in/f bfs:/w/in/g >/dev/null
           ls -A $SCRATCH/w/in | xargs"#,
        "empty f g link\n",
    );
}

fn staging(site: &Site) {
    site.prints(
        r#"cd $SCRATCH; printf '%s\n' 'WRITE_BACK_TREE out' 'DISCARD out/tmp' >policy; ime-stage-in.sh -f policy
           mkdir $CSCRATCH/out/tmp; echo result | tee $CSCRATCH/out/{r,tmp/t} >/dev/null; ls out
           ime-stage-out.sh -f policy; ls -A out; bbctl tree list | grep -c /out || true
           ime-stage-in.sh -f policy 2>&1"#,
        "r\n0\nime-stage-in: warning: 'out' is not empty, so it stays an ordinary directory\n",
    );
    site.prints(
        "cd $SCRATCH; echo WRITE_BACK_TREE a/b/kept >policy; ime-stage-in.sh -f policy",
        "",
    );
    site.fails(
        "cd $SCRATCH; ime-stage-out.sh -f policy missing",
        1,
        "the write-back tree 'a/b/kept' stays",
    );
}
