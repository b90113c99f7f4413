//! With munge, the mount, the commands and the libraries act as the same user.

use super::{ALICE, ROOT, Site, USER};
use crate::support::programs::{crate_directory, library, preload_library};

pub fn operations_belong_to_their_caller(site: &Site) {
    site.prints(
        "cd $CSCRATCH; head -c 8M /dev/zero >owned; ime-ctl --sync owned
         bbctl ops wait >/dev/null; counts owned",
        "0 8388608 0\n",
    );
    let owners = r#"bbctl --json ops list --all | sed -nE 's/.*"uid":([0-9]+).*/\1/p'"#;
    site.prints(owners, &format!("{USER}\n"));
    site.as_user(ALICE, || site.prints(owners, ""));
}

pub fn missing_groups_are_named(site: &Site) {
    let member = format!("setpriv --reuid {USER} --regid {USER} --groups 5000");
    let cause = format!("user database, which does not list user {USER} in group 5000)");
    site.as_user(ROOT, || {
        site.prints("mkdir -m 2770 $SCRATCH/project; chgrp 5000 $SCRATCH/project", "");
        site.prints(&format!("{member} touch $CSCRATCH/project/f"), "");
        site.fails(&format!("{member} ime-rm ime://project/f"), 1, &cause);
        site.fails(&format!("{member} bbctl cp ime-stage-in.sh bb:/project/g"), 1, &cause);
    });
    site.fails("ime-rm ime://project/f", 1, "Permission denied\n");
}

pub fn rootless_container(site: &Site) {
    let api = crate_directory();
    let files = [
        "include/ime_native.h",
        "include/bb_ime_types.h",
        "include/im_client_native2.h",
        "tests/own_file.c",
    ];
    for file in files.map(|name| api.join(name)).iter().chain(&[library(), preload_library()]) {
        site.install(file);
    }
    site.prints(
        "ln -s libbb_capi.so libbb_client.so.1; cc -I. -o own_file own_file.c libbb_capi.so -Wl,-rpath,$PWD
         umask 077; echo mine >$CSCRATCH/mine",
        "",
    );
    site.as_user(ROOT, || site.prints("umask 077; echo secret >$SCRATCH/roots", ""));
    // The second form has nested namespaces, as `podman --userns=keep-id` does.
    for (enter, id) in [("unshare -Ur", 0), ("unshare -Ur unshare --map-user=7 --map-group=7", 7)] {
        site.prints(
            &format!(
                "{enter} bash -ec 'ime-cat ime://mine; ime-lsfiles ime:// | grep mine; ./own_file ime://c{id}
                     bbctl run --preload -- cp -p ime://mine ime://p{id}; bbctl run --preload -- chown {id}:{id} ime://p{id}
                     bbctl run --preload -- stat -c %u:%g ime://p{id} ime://roots'
                 stat -c %u:%g $SCRATCH/[cp]{id}"
            ),
            &format!(
                "mine\n$SCRATCH/mine\n{id}:{id}\n{0}:{0}\n{USER}:{USER}\n{USER}:{USER}\n",
                if id == 0 { 65_534 } else { 0 }
            ),
        );
        site.fails(&format!("{enter} ime-cat ime://roots"), 1, "Permission denied\n");
    }
}
