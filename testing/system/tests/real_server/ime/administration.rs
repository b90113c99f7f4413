//! The commands of `ime-ctl` for the mount and the cluster.

use super::{ALICE, Site};

const NEEDS_ROOT: &str = "this needs root";

pub fn stale_files(site: &Site) {
    site.prints(
        "cd $CSCRATCH; echo x | tee dirty clean >/dev/null; ime-ctl --sync -b clean; ime-ctl --pin clean
         for name in dirty clean; do ime-ctl --get-long-fid $name >$OUTSIDE/$name; done",
        "",
    );
    let purge = |name| format!("ime-ctl --purge-stale $(cat {name}) $CSCRATCH");
    site.fails(&purge("dirty"), 1, "it is reachable on the backing file system");
    site.prints("rm $SCRATCH/{dirty,clean}", "");
    site.as_user(ALICE, || site.fails(&purge("dirty"), 1, NEEDS_ROOT));
    site.fails(&format!("{} -x", purge("dirty")), 2, "nothing was changed");
    site.fails("ime-ctl --purge-stale 12 $CSCRATCH", 2, "expected 32 hexadecimal digits");
    for name in ["dirty", "clean"] {
        // The mount releases a file after its close has returned.
        site.soon_prints(&format!("{}; echo purged", purge(name)), "purged\n");
        site.fails(&purge(name), 1, "the buffer has no file with this id");
    }
}

pub fn unmap(site: &Site) {
    let get = "bbadm cluster get unmap-threshold";
    site.prints(&format!("ime-ctl --unmap-threshold 40 $CSCRATCH; {get}"), "40%\n");
    site.fails("ime-ctl --unmap-threshold=101 $CSCRATCH", 2, "a percentage from 0 to 100");
    site.as_user(ALICE, || site.fails("ime-ctl --unmap-threshold 1 $CSCRATCH", 1, NEEDS_ROOT));
    site.prints(&format!("{get}; ime-ctl --unmap-threshold -1 $CSCRATCH; {get}"), "40%\nnever\n");
    site.prints(
        "ime-ctl --unmap -V $CSCRATCH/dir/myfile $CSCRATCH",
        "start an unmap through '$CSCRATCH/dir': done\n",
    );
    for index in 0..3 {
        assert_eq!(site.cluster.log(index).matches("unmap freed space").count(), 1);
    }
}

pub fn log_levels(site: &Site) {
    // A server logs an administrator's command at the level 2.
    let logged = |index| site.cluster.log(index).matches("unmap freed space").count();
    site.prints("ime-ctl --server-log-level=3 --unmap $CSCRATCH", "");
    assert_eq!([0, 1, 2].map(logged), [1; 3]);
    site.prints("ime-ctl --server-log-level 2 --unmap $CSCRATCH", "");
    assert_eq!([0, 1, 2].map(logged), [2; 3]);

    site.prints("for level in 2 4; do ime-ctl --client-log-level=$level $CSCRATCH; done", "");
    let log = site.mount.as_ref().expect("a mount").log();
    assert!(log.contains("log level is now 2") && !log.contains("log level is now 4"), "{log}");
    site.as_user(ALICE, || site.fails("ime-ctl --client-log-level=0 $CSCRATCH", 1, NEEDS_ROOT));
    site.fails("ime-ctl --server-log-level=6 $CSCRATCH", 2, "6 is not in 0..=5");
}
