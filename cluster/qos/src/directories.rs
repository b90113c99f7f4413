//! Finds the directory's rule for a namespace operation, before the operation runs.

use std::time::Duration;

use bb_proto::meta::{NamespaceOp, OpAt, OpMode, OpNextData};
use bb_proto::qos::{Stamp, name_hash};
use bb_runtime::Rt;

use crate::recent::RecentMap;

/// A directory that was moved keeps its rule for up to twice this time.
const LIFETIME: Duration = Duration::from_secs(5);

/// Caches [`bb_proto::qos::Payer::path`] by the version of the rules, the user and the directory.
pub struct Directories(RecentMap<((Stamp, u32), u128), u32>);

impl Default for Directories {
    fn default() -> Self {
        Self(RecentMap::new(LIFETIME))
    }
}

impl Directories {
    /// The rule for `op`. `ask` runs a probe, and returns its `path_rule` if it succeeds.
    ///
    /// # Errors
    /// Those of `ask`.
    pub async fn rule_of<E>(
        &self,
        rt: &Rt,
        view: (Stamp, u32),
        op: &mut NamespaceOp,
        ask: impl AsyncFn(NamespaceOp) -> Result<Option<u32>, E>,
    ) -> Result<u32, E> {
        let Some((key, mut probe)) = probe_for(op) else { return Ok(0) };
        if let Some(rule) = self.0.get(&(view, key), rt.cached_now()) {
            return Ok(rule);
        }
        // A missing directory has the rule of the next higher one.
        let rule = loop {
            match (ask(probe.clone()).await?, probe_for(&mut probe)) {
                (None, Some((_, higher))) if higher != probe => probe = higher,
                (rule, _) => break rule.unwrap_or(0),
            }
        };
        Ok(self.0.keep((view, key), rt.cached_now(), || rule))
    }

    /// Whether `op` may be a probe for a directory, for which a client does not pay.
    pub fn is_probe(op: &NamespaceOp) -> bool {
        match op {
            NamespaceOp::At(at) => at.op.as_ref().is_some_and(Self::is_probe),
            op => matches!(op, NamespaceOp::Access(OpMode { mode: 0, .. })),
        }
    }
}

/// The operation that reveals the rule of `op`, and a key for caching its result. It
/// examines the handle at which `op` starts, or else its directory.
fn probe_for(op: &mut NamespaceOp) -> Option<(u128, NamespaceOp)> {
    let access = |path: &[u8]| NamespaceOp::Access(OpMode { path: path.to_vec(), mode: 0 });
    let key = |fid| bb_proto::Fid::from(fid).0;
    match op {
        NamespaceOp::At(at) => {
            let Some(base) = &at.base else { return probe_for(at.op.as_mut()?) };
            let at = OpAt { base: Some(base.clone()), to_base: None, op: Some(access(b"")) };
            Some((key(base.fid), NamespaceOp::At(at.into())))
        }
        NamespaceOp::Fstat(file)
        | NamespaceOp::BeginWrite(file)
        | NamespaceOp::NextData(OpNextData { file, .. }) => {
            Some((key(file.capability.fid), NamespaceOp::Fstat(file.clone())))
        }
        op => {
            let is_listing = matches!(
                op,
                NamespaceOp::Readdir(_) | NamespaceOp::ReaddirPlus(_) | NamespaceOp::LookupNames(_)
            );
            let [path, _] = op.paths_mut();
            let path = path?;
            let parent = path.iter().rposition(|byte| *byte == b'/')?.max(1);
            let directory = &path[..if is_listing { path.len() } else { parent }];
            Some((name_hash(directory).into(), access(directory)))
        }
    }
}
