//! The common options and the general-use commands in Appendix A of IME's Developer Guide.

use super::{ALICE, NAMES, Site};

pub fn common_options(site: &Site) {
    let script = r#"for name in NAMES; do name=ime-$name
        case $name in ime-stage-*) version=--version ;; *) version=-v ;; esac
        $name $version | grep -q "^$name [0-9]"; $name -h | grep "^Usage: $name" >/dev/null
        test $($name -hh | wc -l) -gt $($name --help | wc -l)
        $name --man | grep -F ".TH $name 1" >/dev/null; $name --completions bash | bash -n
    done"#;
    site.prints(&script.replace("NAMES", NAMES), "");
    site.prints(
        r#"echo "client { servers: $BB_SERVERS; } ime_bfs { mount_point: /fsmnt/bfs; }" >ime.conf
           BB_SERVERS= ime-cat -c $OUTSIDE/ime.conf ime:///fsmnt/bfs/dir/myfile /fsmnt/bfs/dir/myfile"#,
        "backing\nbacking\n",
    );
    site.prints(
        "export IM_CLIENT_DEBUG_LEVEL=2 IM_CLIENT_LOG_FILE=variable.log
         ime-pin ime://dir/new; ime-pin -l option.log ime://dir/new; ime-pin -L 4 ime://dir/new
         grep -c 'INFO ime-pin is connected' variable.log option.log",
        "variable.log:1\noption.log:1\n",
    );
}

pub fn cat_and_fid(site: &Site) {
    site.prints("ime-cat ime://top/tree/file 'ime://top/tree/a*'", "4444\n1\n");
    site.prints(
        "ime-file-to-fid ime://top/c ime://$SCRATCH/top/tree/file ime://top/tree/a1 >fids
         cut -c 1-32 fids | uniq | wc -l; cut -c 33- fids",
        "2\n ime://top/c\n ime://$SCRATCH/top/tree/file\n ime://top/tree/a1\n",
    );
    site.fails("ime-file-to-fid 'ime://top/tree/a*'", 1, "No such file or directory");
}

pub fn stat(site: &Site) {
    site.prints("ime-prestage -b ime://top/c", "");
    site.prints("ime-stat ime://top/tree/file | grep -o 0777/.", "0777/l\n");
    site.prints("ime-stat -f ime://top/tree/file | tail -n 1", " Dirty: 0  Clean: 5  Syncing: 0\n");
    site.prints(
        "echo unsynced | bbctl cp - bb:/dir/size; ime-stat ime://dir/size | grep -oE 'File.*|Size: [0-9]+'",
        "File: $SCRATCH/dir/size\nSize: 9\n",
    );
    let output = site.fails(
        "ime-stat -r ime://top/tree",
        1,
        "cannot stat 'ime://top/tree/file': it is a symbolic link; use -f",
    );
    assert!(output.contains("tree/directory/b\n") && !output.contains("tree/file\n"), "{output}");
    let output =
        site.fails("ime-stat -r -f ime://top/tree", 1, "cannot stat 'ime://top/tree/dangling'");
    assert!(output.contains("tree/file\n  Size: 5 "), "{output}");
}

pub fn lsfiles(site: &Site) {
    site.prints(
        r"mkdir -p $SCRATCH/{list/sub,listx,many}; ln -s list $SCRATCH/link; cd $SCRATCH/list
          echo x | tee absent staged purged deleted >/dev/null; ime-prestage -b staged purged deleted
          ime-release -b purged; rm deleted; echo x | bbctl cp - bb:/listx/near
          echo x | bbctl cp - bb:/list/sub/$'\e[2J'; bbctl mv /list/sub /list/moved",
        "",
    );
    let listed = "$SCRATCH/list/moved/\\u{1b}[2J\n$SCRATCH/list/staged\n";
    // The log would have a line about a walk of the tree.
    let quietly = |path| format!("ime-lsfiles -L 2 {path} 2>log; ! grep walking log");
    site.prints(&quietly("ime://list"), listed);
    site.prints(&quietly("ime://link"), &listed.replace("/list/", "/link/"));
    site.prints("ime-lsfiles ime:// | grep /list/", listed);
    site.prints("ime-lsfiles ime://list/{staged,absent}", "$SCRATCH/list/staged\n");

    // The two partitions then need a second page.
    site.prints(
        "mkdir many; for i in $(seq 320); do echo x >many/$i; done; bbctl cp -r many bb:/
         ime-lsfiles ime://many | sort -u | wc -l",
        "320\n",
    );

    site.prints("echo x | bbctl cp - bb:/listx/linked", "");
    site.prints(
        "ln $SCRATCH/listx/linked $SCRATCH/list/second; ime-lsfiles ime://list; rm $SCRATCH/list/second",
        &listed.replace("$SCRATCH/list/staged", "$SCRATCH/list/second\n$SCRATCH/list/staged"),
    );
}

pub fn lsfiles_checks_rights(site: &Site) {
    site.prints(
        "mkdir -p $SCRATCH/rights/{closed,unlisted/open}; cd $SCRATCH/rights
         echo x | tee public secret closed/file unlisted/open/file >/dev/null; ime-prestage -rb .
         chmod 600 secret; chmod 700 closed; chmod 711 unlisted; cd /
         ime-lsfiles ime://rights | wc -l",
        "4\n",
    );
    site.as_user(ALICE, || {
        site.prints(
            "ime-lsfiles ime://rights ime://rights/unlisted/open",
            "$SCRATCH/rights/public\n$SCRATCH/rights/unlisted/open/file\n",
        );
    });
    site.as_user(ALICE, || site.fails("ime-lsfiles ime://rights/closed", 1, "Permission denied"));
}

pub fn rm(site: &Site) {
    let left = "cd $SCRATCH/top; find c other 2>/dev/null | xargs; ls tree | xargs";
    site.prints(
        &format!("ime-rm ime://top/tree/{{file,outside}} 'ime://top/tree/[ap]*'; {left}"),
        "c other other/b\ndangling directory sub\n",
    );
    site.fails("ime-rm ime://top/tree", 1, "Is a directory");
    site.prints(
        &format!("ime-rm -r ime://top/tree/directory; {left}"),
        "c other other/b\ndangling sub\n",
    );
    site.prints("ime-rm -r $SCRATCH/top/tree; ls $SCRATCH/top | xargs", "c other\n");
    site.prints("ln -s .. $SCRATCH/top/root", "");
    for root in ["ime://", "$SCRATCH"] {
        site.fails(&format!("ime-rm -r {root}"), 1, "the root of the buffer");
    }
    site.prints("ime-rm -r ime://top/root/; ls $SCRATCH/top | xargs", "c other\n");
}
