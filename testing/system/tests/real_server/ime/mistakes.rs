//! Bad input gives an error, and does not stop the other arguments unless data could be lost.

use std::fs::File;

use bb_proto::meta::Residency;
use bb_proto::mount_control::{self, BUFFER_BYTES, Command, Reply, Request, Start};
use rustix::io::Errno;
use rustix::ioctl::{Updater, ioctl};

use super::{ALICE, Site};

const REFUSED: &str = "nothing was changed";

pub fn of_ime_ctl(site: &Site) {
    site.prints(
        "mkdir $CSCRATCH/bad; cd $CSCRATCH/bad; echo x | tee a b c >/dev/null; mkfifo pipe",
        "",
    );
    let in_bad = |script| format!("cd $CSCRATCH/bad; {script}");
    for (argument, message) in [
        ("absent", "cannot use '$CSCRATCH/bad/absent': No such file or directory"),
        ("'z*'", "no file matches 'z*'"),
        ("''", "cannot use ''"),
        (".", "-R not specified"),
        ("pipe", "is not a regular file"),
        ("$SCRATCH/bad/a", "it is not in a Burstbay mount"),
        ("ime://bad/a", "give a path in the mount"),
        (r"$'\e[2J'", r"bad/\u{1b}[2J'"),
    ] {
        let output = site.fails(&in_bad(format!("ime-ctl -s --short {argument} a")), 1, message);
        assert_eq!(output, "2\t0\t0\t$CSCRATCH/bad/a\n", "{argument}");
    }
    let fails = |script: &str, status, message| site.fails(&in_bad(script.into()), status, message);
    fails("ime-ctl --sync --recursiv -b a", 2, "'--recursiv' (did you mean '--recursive'?)");
    fails("ime-ctl --purge --synced -b b", 2, REFUSED);
    fails("ime-ctl --purge --keep -b b", 2, REFUSED);
    fails("ime-ctl --purge --sync -b b", 2, "cannot be used with");
    fails("ime-ctl b", 2, "a command such as --sync or --frag-stat is required");
    fails("ime-ctl --sync", 2, "<PATH>");
    site.as_user(ALICE, || fails("ime-ctl --purge -b b", 1, "Permission denied"));
    site.as_user(ALICE, || fails("ime-ctl --pin b", 1, "Permission denied"));
    site.as_user(ALICE, || {
        site.prints(&in_bad("ime-ctl --sync -b c; counts a b c".into()), "0 2 0 2 0 0 0 2 0\n");
    });
}

/// Requests that `ime-ctl` never sends.
pub fn in_the_ioctl(site: &Site) {
    site.prints("echo x >$CSCRATCH/ioctl", "");
    let file = File::open(site.mount.as_ref().expect("a mount").join("ioctl")).expect("opens");
    let send = |mut buffer: [u8; BUFFER_BYTES]| {
        // SAFETY: the ioctl's number declares an argument of this size.
        unsafe { ioctl(&file, Updater::<{ mount_control::IOCTL }, _>::new(&mut buffer)) }?;
        Ok(mount_control::unpack::<Reply>(&buffer).expect("a reply").errno)
    };
    let request = |command| mount_control::pack(&Request { command }).expect("fits");
    let start =
        |residency| request(Some(Command::Start(Start { residency, keep: false, wait: true })));
    assert_eq!(send([0xff; BUFFER_BYTES]), Err(Errno::INVAL));
    assert_eq!(send(request(None)), Err(Errno::OPNOTSUPP));
    assert_eq!(send(request(Some(Command::Unmap(())))), Ok(libc::ENOTDIR));
    assert_eq!(send(start(99)), Ok(libc::EINVAL));
    assert_eq!(send(start(Residency::PurgeDirty.into())), Ok(libc::EACCES));
    assert_eq!(rustix::fs::ioctl_getflags(&file), Err(Errno::NOTTY));
    site.prints("counts ime://ioctl", "2 0 0\n");
}

pub fn without_a_mount(site: &Site) {
    site.prints(
        "mkdir $SCRATCH/bad; for name in a b c d; do echo x | bbctl cp - bb:/bad/$name; done",
        "",
    );
    site.fails(
        "ime-sync -b ime://bad/{absent,a}",
        1,
        "'ime://bad/absent': No such file or directory",
    );
    site.fails("ime-sync -b -x -L 6 ime://bad/b", 2, "unknown option '-x'");
    site.fails("ime-sync -b -l absent/log ime://bad/c", 1, "cannot open the log");
    site.fails("ime-sync -b -c absent.conf ime://bad/d", 1, "absent.conf");
    site.fails("ime-release -b -K ime://bad/d", 2, REFUSED);
    site.fails("ime-rm --dry-run ime://bad/d", 2, REFUSED);
    site.fails("ime-release -b -k -x ime://bad/{a,d}", 2, "unknown option '-x'");
    site.fails("ime-pin -M -m ime://bad/d", 2, "cannot be used with");
    // `bbctl` would take this path to start at the root of the buffer.
    site.fails("ime-rm /bad/d", 1, "it is not under $SCRATCH");
    site.fails("ime-cat ime:///bad/d", 1, "outside the backing file system");
    site.prints("counts -r ime://bad; cat $SCRATCH/bad/a", "0 0 0 0 2 0 0 2 0 2 0 0\nx\n");
    assert_eq!(site.fails("ime-cat ime://bad/{absent,d}", 1, "No such file"), "x\n");
    for name in ["frag-stat", "stat", "lsfiles", "file-to-fid"] {
        let output = site.fails(&format!("ime-{name} ime://bad/{{absent,d}}"), 1, "No such file");
        assert!(output.contains("bad/d"), "{name}: {output}");
    }
}
