//! `cp` from standard input and to standard output.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};

use super::{assert_exits, object};
use crate::support::cluster::single;
use crate::support::{TestCluster, bytes};

#[test]
fn cp_reads_standard_input_and_writes_standard_output() {
    let cluster = TestCluster::started(single(64));
    let data = bytes(1, (3 << 20) + 17);
    for flags in [rustix::fs::OFlags::empty(), rustix::fs::OFlags::NONBLOCK] {
        let (reader, mut writer) = std::io::pipe().expect("a pipe");
        rustix::fs::fcntl_setfl(&reader, flags).expect("fcntl");
        let child = cluster.bbctl_command(&["cp", "--fsync", "-", "bb:/f"]).stdin(reader).spawn();
        writer.write_all(&data).expect("written");
        drop(writer);
        assert!(child.expect("starts").wait().expect("exits").success());
        let back = cluster.bbctl(&["cp", "--json", "bb:/f", "-"]);
        assert!(back.stdout == data);
        assert_eq!(object(&back.stderr)["bytes"], data.len());
    }

    cluster.bbctl_ok(&["sync", "/f"]);
    let copy = |input: File, to: &str| {
        cluster.bbctl_command(&["cp", "-", to]).stdin(input).output().expect("starts")
    };
    let synced = || File::open(cluster.bfs().join("f")).expect("opens");
    assert_exits(&copy(synced(), "bb:/f"), 1, "are the same file");
    assert_exits(&copy(File::open(cluster.bfs()).expect("opens"), "bb:/f"), 1, "Is a directory");
    assert_exits(&copy(synced(), "bb:/"), 1, "standard input has no name");
    let mut tail = synced();
    tail.seek(SeekFrom::End(-17)).expect("seeks");
    assert_exits(&copy(tail, "bb:/tail"), 0, "");
    assert!(cluster.bbctl(&["cat", "/f", "/tail"]).stdout == [&data, &data[3 << 20..]].concat());

    // Empty input truncates the target.
    cluster.bbctl_ok(&["cp", "-", "bb:/f"]);
    assert_eq!(cluster.bbctl_ok(&["cp", "bb:/f", "-"]), "");
    assert_exits(&cluster.bbctl(&["cp", "-", "bb:/f", "bb:/"]), 2, "the only source");
    assert_exits(&cluster.bbctl(&["cp", "-p", "-", "bb:/f"]), 2, "do not apply");
}
