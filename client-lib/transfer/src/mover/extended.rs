//! Copies extended attributes and ACLs.

use std::io;
use std::path::PathBuf;

use bb_client::Place;
use bb_staging::error::Result;
use bb_staging::store::tree::SourceAttributes;
use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, getxattr, listxattr, setxattr};

use super::attempt::Attempt;
use super::place::FileName;

/// The kernel's limit for a value, and for a list of names.
const BYTES_MAX: usize = 64 << 10;
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const ACLS: [&[u8]; 3] = [ACCESS_ACL, b"system.posix_acl_default", b"system.nfs4_acl"];
/// The tag of an ACL's entry for the file's group.
const GROUP_TAG: u8 = 4;
/// A tier cannot hold the attribute. That must not keep the file's data from being saved.
const REFUSALS: [i32; 6] =
    [libc::EOPNOTSUPP, libc::E2BIG, libc::ERANGE, libc::ENOSPC, libc::EINVAL, libc::EPERM];

/// The names and values of a file's `user.*` attributes, and then those of its ACLs. An ACL can take
/// away the right to set the others. Further kinds belong to their file system.
#[derive(Default)]
pub struct Extended(Vec<(Vec<u8>, Vec<u8>)>);

impl Extended {
    pub async fn read(file: &FileName) -> Result<Self> {
        let local = |path: PathBuf| fill(|buffer| listxattr(&path, spare_capacity(buffer)));
        let listed =
            file.either(local, async |client, path| client.list_xattr(Place::Path(path)).await);
        let list = match listed.await {
            Err(why) if why.errno() == Some(libc::EOPNOTSUPP) => Vec::new(),
            list => list?,
        };
        let names = list.split(|byte| *byte == 0);
        let of_user = names.clone().filter(|name| name.starts_with(b"user."));
        let mut pairs = Vec::new();
        for name in of_user.chain(names.filter(|name| ACLS.contains(name))) {
            match get(file, name).await {
                Err(why) if why.errno() == Some(libc::ENODATA) => {}
                value => pairs.push((name.to_vec(), value?)),
            }
        }
        Ok(Self(pairs))
    }

    /// For a target with other contents, of which an attribute such as a checksum would be false.
    pub fn keep_only_acls(&mut self) {
        self.0.retain(|(name, _)| ACLS.contains(&&name[..]));
    }

    /// For a target that can hold none of these attributes. Returns those that it gets instead.
    pub fn omit(
        &self,
        attempt: &Attempt<'_>,
        target: &str,
        mut facts: SourceAttributes,
    ) -> SourceAttributes {
        for (name, value) in &self.0 {
            if name == ACCESS_ACL {
                facts.mode = mode_without(value, facts.mode);
            }
            attempt
                .note(format!("'{target}' lacks the attribute {}", bb_staging::text::path(name)));
        }
        facts
    }

    /// Sets these attributes, and then the owner, the mode and the times. A note names `target`.
    pub async fn finish(
        &self,
        attempt: &Attempt<'_>,
        file: &FileName,
        target: &FileName,
        mut facts: SourceAttributes,
    ) -> Result<()> {
        for (name, value) in &self.0 {
            let Err(why) = set(file, name, value).await else { continue };
            if !why.errno().is_some_and(|errno| REFUSALS.contains(&errno)) {
                return Err(why);
            }
            if name == ACCESS_ACL {
                facts.mode = mode_without(value, facts.mode);
            }
            let name = bb_staging::text::path(name);
            attempt.note(format!("'{}' lacks the attribute {name}: {why}", target.display()));
        }
        file.set_attributes(facts).await
    }
}

/// With an ACL, a mode's group bits are its mask. Without it, they would be the group's own rights.
fn mode_without(acl: &[u8], mode: u32) -> u32 {
    let mut entries = acl.get(4..).unwrap_or_default().as_chunks::<8>().0.iter();
    let rights = entries.find(|entry| entry[0] == GROUP_TAG).map_or(0, |entry| entry[2]);
    mode & (!0o070 | u32::from(rights) << 3)
}

fn fill(call: impl FnOnce(&mut Vec<u8>) -> rustix::io::Result<usize>) -> io::Result<Vec<u8>> {
    let mut buffer = Vec::with_capacity(BYTES_MAX);
    call(&mut buffer)?;
    buffer.shrink_to_fit();
    Ok(buffer)
}

async fn get(file: &FileName, name: &[u8]) -> Result<Vec<u8>> {
    let own_name = name.to_vec();
    let local =
        move |path: PathBuf| fill(|buffer| getxattr(&path, &own_name[..], spare_capacity(buffer)));
    file.either(local, async |client, path| client.get_xattr(Place::Path(path), name).await).await
}

async fn set(file: &FileName, name: &[u8], value: &[u8]) -> Result<()> {
    let own_name = name.to_vec();
    let own_value = value.to_vec();
    let local =
        move |path: PathBuf| Ok(setxattr(&path, &own_name[..], &own_value, XattrFlags::empty())?);
    file.either(local, async |client, path| {
        client.set_xattr(Place::Path(path), name, value, 0).await
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_gains_no_right_from_a_lost_acl() {
        let acl = [2, 0, 0, 0, 2, 0, 6, 0, 9, 0, 0, 0, GROUP_TAG, 0, 4, 0, 255, 255, 255, 255];
        assert_eq!(mode_without(&acl, 0o2660), 0o2640);
    }
}
