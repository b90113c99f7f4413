//! The commands agree with each other, and accept every path that works in the mount.

use super::Site;
use crate::support::mount::TestMount;

pub fn slices(site: &Site) {
    site.prints(
        "cd $CSCRATCH; head -c 1M /dev/zero >sliced
         { ime-frag-stat sliced; ime-ctl --frag-stat sliced; } | grep Slices",
        &"Data on Slices:  fast\n".repeat(2),
    );
}

pub fn links_under_either_mount_point(site: &Site) {
    let commands = ["ime-ctl --sync -b -R", "ime-stage-out.sh", "ime-sync -b -r"];
    for (number, command) in commands.into_iter().enumerate() {
        site.prints(
            &format!(
                "n=links{number}; mkdir -p $CSCRATCH/$n/{{tree,d,e}}; cd $CSCRATCH/$n
                 echo x | tee a b c d/f e/f g h >/dev/null; ln -s $PWD/c hop
                 ln -s $PWD/{{a,d,absent,tree}} $SCRATCH/$n/{{b,e,hop}} $OUTSIDE tree
                 ln -s $PWD/tree/loop tree/loop; ln -s $PWD/g to-g; ln -s $SCRATCH/$n here
                 {command} tree to-g here/h; cd $SCRATCH/$n; grep -l x a b c d/f e/f g h | xargs"
            ),
            "a b c d/f e/f g h\n",
        );
    }
    let here = |script| format!("cd $CSCRATCH/links0; {script}");
    for (script, output) in [
        (
            "ime-release -k -b -r tree; counts a; ime-prestage -b -r tree; counts a",
            "0 0 0\n0 2 0\n",
        ),
        ("ime-release -b -r tree; counts a", "0 2 0\n"),
        ("ime-cat tree/a 'tree/[a]' 'tree/d/*' 'tree/[d]/f'", "x\nx\nx\nx\n"),
        ("ime-file-to-fid a tree/a | cut -c 1-32 | uniq | wc -l", "1\n"),
        ("{ ime-stat tree/a; ime-stat -f tree/a; } | grep -oE '0[0-7]{3}/.' | cut -c 6", "l\n-\n"),
        ("! ime-rm tree/a/below; ime-rm tree/a tree/d/f; cat a; ls d", "x\n"),
    ] {
        site.prints(&here(script), output);
    }
    site.fails(&here("ime-sync tree/absent"), 1, "'tree/absent': No such file");
}

pub fn messages_keep_the_users_spelling(site: &Site) {
    site.prints("mkdir $CSCRATCH/spelt; touch $CSCRATCH/spelt/f", "");
    for start in ["$CSCRATCH/spelt", "$SCRATCH/spelt", "ime://spelt", "spelt"] {
        let script = format!(r#"cd $CSCRATCH; ime-sync -V -r {start}/; ime-sync -V "{start}/*""#);
        site.prints(&script, &format!("sync '{start}/f': started\n").repeat(2));
    }
    for command in ["ime-cat", "ime-rm", "ime-pin"] {
        site.fails(&format!("{command} $CSCRATCH/spelt"), 1, "$CSCRATCH/spelt");
    }
}

pub fn bind_mounts(site: &Site) {
    site.prints("mkdir bound $CSCRATCH/part; echo x | tee $CSCRATCH/part/{a,b,c} >/dev/null", "");
    // As in a container, only the bind mount is visible.
    let bound = |script| {
        format!(
            "unshare -Urm bash -ec 'mount --bind $CSCRATCH/part bound
                 mount -t tmpfs none $CSCRATCH; {script}'"
        )
    };
    site.prints(
        &bound(
            "env -u BB_SERVERS ime-cat bound/a; cd bound; ime-stage-out.sh a -d b
             ime-rm $PWD/c; cat $SCRATCH/part/*",
        ),
        "x\nx\n",
    );
    site.fails(&bound("ime-cat bound/../part/a"), 1, "invalid path");
    site.fails(&bound("ime-cat $CSCRATCH/part/a"), 1, "invalid path");
    let replaced = "mv $SCRATCH/{part,old}; cp -r $SCRATCH/{old,part}; ime-rm bound/a";
    site.fails(&bound(replaced), 1, "invalid path");
}

pub fn deep_trees(site: &Site) {
    site.prints(
        "cd $SCRATCH; mkdir -p deep/$(printf 'twenty-bytes-in-all/%.0s' {1..300})
         echo x >$CSCRATCH/deep/$(printf 'twenty-bytes-in-all/%.0s' {1..20})f",
        "",
    );
    site.fails("ime-ctl --sync -b -R $CSCRATCH/deep", 1, "File name too long");
    site.prints("find $SCRATCH/deep -name f -size 2c | wc -l", "1\n");
}

pub fn first_server_is_down(site: &mut Site) {
    // Both mounts belong to the cluster, although the mount table names another of its servers.
    let second = TestMount::new(&site.cluster, &[]);
    let cat = format!("ime-cat $CSCRATCH/part/a {}/part/a", second.path().display());
    site.prints(&format!("BB_SERVERS={} {cat}", site.cluster.servers[1].address()), "x\nx\n");
    drop(second);
    site.cluster.wait_until_full(120);
    site.cluster.stop(0);
    site.prints("unset BB_SERVERS; IM_CLIENT_INIT_TIMEOUT=60 ime-cat $CSCRATCH/part/a", "x\n");
}
