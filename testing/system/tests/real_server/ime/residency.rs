//! The examples in sections 2.3, 3.3 and 4 of IME's Developer Guide.

use super::Site;

/// `prestage` is a command that loads the file `large`.
fn only_keep_avoids_a_reload(site: &Site, prestage: &str, keep: &str) {
    let written_after = |script: &str| {
        site.prints(script, "");
        let status = site.cluster.status();
        let nodes = status["nodes"].as_array().expect("nodes").iter();
        let devices = nodes.flat_map(|node| node["devices"].as_array().expect("devices"));
        devices.map(|device| device["written_bytes"].as_u64().expect("a number")).sum::<u64>()
    };
    let once = written_after(&format!("head -c 500000 /dev/urandom >$SCRATCH/large; {prestage}"));
    assert_eq!(written_after(&format!("{prestage} {keep}")), once);
    assert!(written_after(prestage) >= once + 500_000);
}

pub fn through_the_mount(site: &Site) {
    site.prints("mkdir $SCRATCH/dir; echo backing >$SCRATCH/dir/myfile", "");
    site.prints(
        "ime-ctl --prestage --block $CSCRATCH/dir/myfile; counts ime://dir/myfile",
        "0 8 0\n",
    );
    site.prints(
        "ime-ctl -i -b -V $CSCRATCH/dir/myfile",
        "prestage '$CSCRATCH/dir/myfile': done, 8 bytes\n",
    );
    only_keep_avoids_a_reload(site, "ime-ctl --prestage --block $CSCRATCH/large", "--keep");
    site.prints(
        "echo more >>$CSCRATCH/dir/myfile; ime-ctl --purge-synced --block $CSCRATCH/dir/myfile
         counts ime://dir/myfile; cat $CSCRATCH/dir/myfile $SCRATCH/dir/myfile",
        "5 0 0\nbacking\nmore\nbacking\n",
    );
    site.prints(
        "ime-ctl --sync --block $CSCRATCH/dir/myfile; cat $SCRATCH/dir/myfile
         ime-ctl --purge-synced $CSCRATCH/dir/myfile",
        "backing\nmore\n",
    );
    site.soon_prints("counts ime://dir/myfile", "0 0 0\n");
    // A descriptor that stays open must not keep the discarded bytes in the page cache.
    site.prints(
        "echo DISCARDED-AND-LONGER 1<>$CSCRATCH/dir/myfile; exec 3<$CSCRATCH/dir/myfile
         read -r line <&3; echo $line; ime-ctl -p -b $CSCRATCH/dir/myfile
         perl -e 'seek STDIN, 0, 0; print <STDIN>' <&3; cat $CSCRATCH/dir/myfile",
        "DISCARDED-AND-LONGER\nbacking\nmore\nbacking\nmore\n",
    );
    site.prints(
        "ime-ctl --pin $CSCRATCH/dir/myfile; ime-ctl -s -V $CSCRATCH/dir/myfile | tail -n 4
         ime-ctl --unpin $CSCRATCH/dir/myfile; pinned /dir/myfile",
        "Deletable: 0\nSize: 13\nPinned: yes\nConflict: no\nfalse\n",
    );
    site.prints(
        "{ ime-ctl --get-short-fid $CSCRATCH/dir/myfile; ime-ctl --get-long-fid $CSCRATCH/dir/myfile
           ime-file-to-fid ime://dir/myfile; } | uniq | grep -cxE '[0-9a-f]{32}'",
        "1\n",
    );
    // The other commands find the mount, and through it the servers.
    site.prints("ime-cat $CSCRATCH/dir/myfile", "backing\nmore\n");
    site.prints(
        "touch empty.conf; BB_SERVERS= ime-cat -c empty.conf $CSCRATCH/dir/myfile",
        "backing\nmore\n",
    );
    site.fails("ime-cat ime://$CSCRATCH/dir/myfile", 1, "invalid path");

    site.prints("echo a >>$CSCRATCH/dir/myfile; echo direct >>$SCRATCH/dir/myfile", "");
    site.fails("ime-ctl -r -b $CSCRATCH/dir/myfile", 1, "cannot sync '$CSCRATCH/dir/myfile'");
    site.prints("ime-ctl -s -V $CSCRATCH/dir/myfile | tail -n 1", "Conflict: yes\n");
}

/// Creates `tree`, whose links lead to a file, a directory, an ancestor, nothing and the outside.
const TREE: &str = "mkdir -p top/tree/sub top/other; cd top; echo 1 >tree/a1; echo 22 >tree/sub/a2
    echo 333 >other/b; echo 4444 >c; ln -s ../c tree/file; ln -s ../other tree/directory
    ln -s .. tree/sub/up; ln -s absent tree/dangling; ln -s $OUTSIDE tree/outside; mkfifo tree/pipe";

pub fn links_and_wildcards_in_the_mount(site: &Site) {
    site.prints(&format!("cd $CSCRATCH; {TREE}"), "");
    let list = |arguments| format!("cd $CSCRATCH/top; ime-ctl -s --short {arguments} | cut -f 1,4");
    site.prints(
        &list("-R tree"),
        "2\t$CSCRATCH/top/tree/a1\n4\t$CSCRATCH/top/tree/directory/b\n\
         5\t$CSCRATCH/top/tree/file\n3\t$CSCRATCH/top/tree/sub/a2\n",
    );
    site.prints(
        &list(r#""$CSCRATCH/top/t*/a?" './[b-c]'"#),
        "2\t$CSCRATCH/top/tree/a1\n5\t$CSCRATCH/top/c\n",
    );
    site.prints(
        "ime-ctl --purge -R -b $CSCRATCH/top/tree; cat $CSCRATCH/top/{tree/a1,c,other/b}",
        "4444\n333\n",
    );
    site.prints(
        r#"ime-ctl --block --recursive --sync "$CSCRATCH/top/tr*"; cat $SCRATCH/top/{c,other/b}"#,
        "4444\n333\n",
    );
}

pub fn without_a_mount(site: &Site) {
    site.prints("mkdir $SCRATCH/dir; echo backing >$SCRATCH/dir/myfile", "");
    site.prints("ime-prestage ime://$SCRATCH/dir/myfile", "");
    site.soon_prints(
        "ime-frag-stat ime://dir/myfile",
        "   File: `$SCRATCH/dir/myfile'\n         Number of bytes:\n  Dirty: 0\n  Clean: 8\n\
         Syncing: 0\nData on Slices:  0\n",
    );
    site.prints("cd $SCRATCH/dir; ime-prestage -bV myfile", "prestage 'myfile': done, 8 bytes\n");
    only_keep_avoids_a_reload(site, "ime-prestage -b ime://$SCRATCH/large", "-K");
    site.prints(
        "echo new | bbctl cp - bb:/dir/new; ime-release -k -b -r ime://dir; counts -r $SCRATCH/dir",
        "0 0 0 4 0 0\n",
    );
    site.prints("ime-sync -V ime://$SCRATCH/dir/new", "sync 'ime://$SCRATCH/dir/new': started\n");
    site.soon_prints("counts ime://dir/new; cat $SCRATCH/dir/new", "0 4 0\nnew\n");
    site.prints("echo lost | bbctl cp - bb:/dir/lost; ime-release 'ime://dir/[ln]*'", "");
    site.soon_prints(
        "counts ime://dir/{lost,new}; ime-cat ime://dir/{lost,new}",
        "0 0 0 0 0 0\nnew\n",
    );
    site.prints(
        "ime-pin ime://$SCRATCH/dir/myfile; pinned /dir/myfile; ime-pin -m -r ime://dir
         pinned /dir/myfile; ime-pin -M ime://dir/myfile; pinned /dir/myfile",
        "true\nfalse\ntrue\n",
    );

    site.prints(&format!("cd $SCRATCH; {TREE}"), "");
    site.prints("ime-prestage -r -b ime://top/tree; counts ime://top/{c,other/b}", "0 5 0 0 4 0\n");
    site.prints(
        "ime-release -r -b ime://top/tree; counts ime://top/{tree/a1,c}
         ime-release -b ime://top/tree/file; counts ime://top/c",
        "0 0 0 0 5 0\n0 0 0\n",
    );
}
