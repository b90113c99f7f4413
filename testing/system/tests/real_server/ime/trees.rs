//! `bbctl tree`, `bbadm cluster trees`, and the keyword CACHE_TREE.

use super::{ALICE, Site};

pub fn commands(site: &Site) {
    site.prints(
        "cd $SCRATCH; mkdir -p a/env/lib b; ln -s a/env link; bbctl tree cached link/ b
         bbctl tree list | awk '{print $1, $2, $4}'",
        "mode state path\ncached active /a/env\ncached active /b\n",
    );
    for (script, message) in [
        ("bbctl tree cached /", "the whole file system cannot be a tree"),
        ("bbctl tree cached /a", "cannot cache '/a': it contains the tree /a/env"),
        ("bbctl tree off /link/lib", "its tree has the root /a/env"),
        ("bbctl tree refresh /a", "it is not a tree"),
        ("cd $SCRATCH; mv b old; mkdir b; bbctl tree refresh /b", "moved, removed or replaced"),
    ] {
        site.fails(script, 1, message);
    }
    site.prints("bbctl tree list | awk '{print $2}'", "state\nactive\nmissing\n");
    site.prints(
        "cd $SCRATCH; bbctl tree cached b; bbctl tree refresh b; rm -r a
         bbctl tree off $SCRATCH/a/env b; bbctl tree list; bbadm --json events --kind tree | wc -l",
        "6\n",
    );
    site.prints(
        "bbctl mkdir -p /a/env/lib; bbctl tree cached /a/env; bbctl mv /a/env/lib /b; bbctl mv /a /c
         bbctl tree list | awk '{print $4}'; bbctl rm -r /c; bbctl tree list",
        "path\n/c/env\n",
    );
}

pub fn staging(site: &Site) {
    site.prints(
        r#"cd $SCRATCH; mkdir 'my env' cache tmp
          printf '%s\r\n' 'cache_tree "./my env/"' 'DISCARD cache tmp "my env"' >policy
          ime-stage-in.sh -vf policy; bbctl tree list | grep -c 'my env$'
          ime-stage-out.sh -vf policy | grep release; test ! -e 'my env'; bbctl tree list
          head -n 1 policy | ime-stage-out.sh -vf -"#,
        "cache './my env/': done\n1\nrelease './my env/': done\n\
         release './my env/': nothing released, because it is not a cached tree\n",
    );
    site.fails("cd $SCRATCH; ime-stage-in.sh -f policy", 1, "policy:1: cannot cache './my env/'");
    site.prints(
        "cd $SCRATCH; mkdir -p outer/inner; echo CACHE_TREE outer/inner outer >policy
         ime-stage-in.sh -f policy; bbctl tree list | grep -o /outer.*; ime-stage-out.sh -f policy",
        "/outer\n",
    );
}

pub fn rights(site: &Site) {
    let as_root = |script, expected| site.as_user(0, || site.prints(script, expected));
    as_root(
        "cd $SCRATCH; mkdir apps; bbctl tree cached apps; bbadm cluster trees forbid",
        "new trees: forbidden\ntrees: 1 of at most 1024\n",
    );
    site.as_user(ALICE, || {
        site.prints(
            "cd $SCRATCH; for way in in out; do echo CACHE_TREE apps | ime-stage-$way.sh -vf -; done",
            "cache 'apps': already in the tree 'apps' of user 0\n\
             release 'apps': nothing released, because it is in the tree 'apps' of user 0\n",
        );
        site.fails("bbctl tree off /apps", 1, "only an administrator or the owner");
    });
    site.fails("bbctl tree cached /b", 1, "an administrator has forbidden new trees");
    as_root(
        "bbadm cluster trees allow >/dev/null; bbctl tree cached /b; bbadm cluster trees",
        "new trees: allowed\ntrees: 2 of at most 1024\n",
    );
}
