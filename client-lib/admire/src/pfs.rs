//! Registered parallel file systems, whose names are tiers in this process.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Mutex;

use crate::boundary::{
    Code, Out, Result, Text, call, call_into, choice, create, destructors, given, handle, invalid,
    lock,
};
use crate::names::below;
use crate::server::{Server, instance_name};
use crate::storage;

static REGISTERED: Mutex<BTreeMap<String, Context>> = Mutex::new(BTreeMap::new());

/// `ADM_pfs_context_t`
#[derive(Clone)]
pub struct Context {
    mount_point: Vec<u8>,
}

/// `ADM_pfs_storage_t`
pub struct Handle {
    name: String,
}

pub fn find(name: &str) -> Option<Context> {
    lock(&REGISTERED).get(name).cloned()
}

impl Context {
    /// The local path for a path that starts at the root, or at the mount point.
    pub fn locate(&self, path: &[u8]) -> Result<Vec<u8>> {
        let rest = below(path, &self.mount_point).unwrap_or(path);
        if rest.split(|byte| *byte == b'/').any(|part| part == b"..") {
            return Err(invalid("a path in a PFS cannot contain '..'"));
        }
        let root = self.mount_point.strip_suffix(b"/").unwrap_or(&self.mount_point);
        Ok([root, b"/", rest.strip_prefix(b"/").unwrap_or(rest)].concat())
    }
}

impl Handle {
    fn new(name: Text<'_>, kind: c_int) -> Result<Self> {
        choice(kind, &[(); 2], "ADM_pfs_storage_type_t")?;
        Ok(Self { name: instance_name(name.utf8("the name")?)? })
    }

    fn unknown(&self) -> crate::boundary::Error {
        Code::NotFound.because(format!("no PFS {} is registered", self.name))
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_pfs_context_create(mount_point: Text<'_>) -> Option<Box<Context>> {
    create(|| match mount_point.bytes("the mount point")? {
        path if path.starts_with(b"/") => Ok(Context { mount_point: path.to_vec() }),
        _ => Err(invalid("the mount point must be an absolute path")),
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_pfs_storage_create(
    name: Text<'_>,
    kind: c_int,
    _id: u64,
    context: Option<&Context>,
) -> Option<Box<Handle>> {
    create(|| given(context, "the context").and_then(|_| Handle::new(name, kind)))
}

destructors!(ADM_pfs_context_destroy: Context, ADM_pfs_storage_destroy: Handle);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_register_pfs_storage(
    server: Option<&Server>,
    name: Text<'_>,
    kind: c_int,
    context: Option<&Context>,
    out: Out<'_, Handle>,
) -> Code {
    call_into(out, || {
        let Handle { name } = Handle::new(name, kind)?;
        let (_, context) = (given(server, "the server")?, given(context, "the context")?);
        let is_storage = storage::find(|it| it.name == name).is_some();
        let mut registered = lock(&REGISTERED);
        if is_storage || registered.contains_key(&name) {
            return Err(Code::Exists.because(format!("the name {name} is already registered")));
        }
        registered.insert(name.clone(), context.clone());
        Ok(handle(Handle { name }))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_update_pfs_storage(
    server: Option<&Server>,
    pfs: Option<&Handle>,
    context: Option<&Context>,
) -> Code {
    call(|| {
        let pfs = given(pfs, "the PFS")?;
        let (_, context) = (given(server, "the server")?, given(context, "the context")?);
        *lock(&REGISTERED).get_mut(&pfs.name).ok_or_else(|| pfs.unknown())? = context.clone();
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_remove_pfs_storage(server: Option<&Server>, pfs: Option<&Handle>) -> Code {
    call(|| {
        let (_, pfs) = (given(server, "the server")?, given(pfs, "the PFS")?);
        lock(&REGISTERED).remove(&pfs.name).map(drop).ok_or_else(|| pfs.unknown())
    })
}
