//! The step that names files by handle, as the mount does.

use bb_client::{AttributeChanges, DirectoryCursor, Place, SetTime};

use super::Site;
use crate::support::bytes;

pub fn by_handle(site: &mut Site, directory: &str) {
    let data = bytes(1, 70_000);
    let top = site.client.lookup(Place::Path(directory.as_bytes())).expect("looks up").handle;
    let inner = site.client.mkdir_at(Place::Name(&top, b"before"), 0o755).expect("mkdir").handle;
    let (at, flags) = (|name| Place::Name(&inner, name), libc::O_WRONLY | libc::O_CREAT);
    let (file, entry) = site.client.open_at(at(b"file"), flags, 0o644).expect("creates");
    file.pwrite(&data, 0).expect("writes");
    file.close().expect("closes");
    site.client
        .rename_at(Place::Name(&top, b"before"), Place::Name(&top, b"after"), 0)
        .expect("renames");
    // The new session may be on a server that has not seen these files.
    site.reconnect();
    let (client, file) = (&site.client, Place::Handle(&entry.handle));
    client.symlink(b"file", at(b"symlink")).expect("symlink");
    assert_eq!(client.readlink(at(b"symlink")).expect("reads"), b"file");
    assert_eq!(client.link(file, at(b"link")).expect("links").attributes.links, 2);
    let (mode, mtime) = (Some(0o600), Some(SetTime::At(5_000_000_000)));
    client
        .set_attributes(file, AttributeChanges { mode, mtime, ..AttributeChanges::default() })
        .expect("sets");
    client.unlink_at(at(b"file")).expect("unlinks");
    client.sync_directory(Place::Handle(&inner)).expect("syncs");
    let listed = client.read_directory_plus(Place::Handle(&inner), &mut DirectoryCursor::default());
    let [(name, Some(link)), _] = &listed.expect("lists")[..] else { panic!("two entries") };
    assert_eq!(
        (&name.name[..], link.attributes.size, link.attributes.mtime_ns),
        (&b"link"[..], 70_000, 5_000_000_000)
    );
    for name in [&b".."[..], b"a/b"] {
        assert_eq!(client.lookup(at(name)).expect_err("not a name").errno(), libc::EINVAL);
    }
    site.assert_syncs(&format!("{directory}/after/link"), &data);
}
