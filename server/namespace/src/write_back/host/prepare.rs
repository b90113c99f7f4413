//! Completes the backing files that a pass is about to publish.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bb_partition::names::mutation::Local;
use bb_proto::{Code, Failure};
use bb_runtime::Instant;
use bb_runtime::sync::Notify;

use super::Hosted;
use super::fork::Purpose;
use crate::write_back::messages::{Check, Failed, Prepare, Reply};
use crate::write_back::permissions::{Rules, is_as_strict};

/// A request waits no longer for preparations, because its caller's timeout is near.
const PREPARE_WAIT: Duration = Duration::from_secs(3);

/// A result that no request has fetched for this long belongs to a pass that has ended.
const RESULT_RETENTION: Duration = Duration::from_secs(120);

/// The result of a preparation, once it has ended.
type Outcome = Rc<RefCell<Option<Result<Prepared, Failure>>>>;

/// The preparations whose results have not been fetched.
#[derive(Default)]
pub(super) struct Preparations {
    /// By request and inode, with the time of the last request.
    all: RefCell<BTreeMap<(u64, u64), (Outcome, Instant)>>,
    ended: Notify,
}

impl Preparations {
    pub fn expire(&self, now: Instant) {
        self.all.borrow_mut().retain(|_, (_, asked_at)| now < *asked_at + RESULT_RETENTION);
    }
}

/// The result of a preparation.
#[derive(Clone, Copy)]
struct Prepared {
    synced_bytes: u64,
    /// See [`Reply::withheld`].
    is_withheld: bool,
}

impl Hosted {
    /// Handles [`Prepare`].
    pub(super) async fn prepare(&self, request: Prepare) -> Result<Reply, Failure> {
        let preparations = &self.host.preparations;
        let rt = &self.view.trees.ctx.rt;
        let request = Rc::new(request);
        let start = |number: u64| {
            let this = self.clone();
            let request = request.clone();
            let outcome = Outcome::default();
            let result = outcome.clone();
            rt.spawn(async move {
                let fid = this.view.fid(number);
                if let Some(place) = request.places.get(&number) {
                    this.host.places.set(fid, place.clone());
                }
                let prepared = Box::pin(this.prepare_inode(number, &request)).await;
                this.host.places.remove(&fid);
                result.replace(Some(prepared));
                this.host.preparations.ended.notify_all();
            });
            (outcome, rt.now())
        };
        let find = |number: &u64| {
            let mut all = preparations.all.borrow_mut();
            let found = all.entry((request.id, *number)).or_insert_with(|| start(*number));
            found.1 = rt.now();
            (*number, found.0.clone())
        };
        let outcomes: Vec<(u64, Outcome)> = request.inodes.iter().map(find).collect();
        let ended = async {
            while outcomes.iter().any(|(_, outcome)| outcome.borrow().is_none()) {
                preparations.ended.notified().await;
            }
        };
        let _ = rt.timeout(PREPARE_WAIT, ended).await;
        let outcomes: Vec<_> = outcomes
            .into_iter()
            .map(|(number, outcome)| (number, outcome.borrow().clone()))
            .collect();
        Box::pin(self.end_local_opens(&request.inodes)).await?;
        let mut reply = Reply::default();
        for (number, outcome) in outcomes {
            let Some(result) = outcome else {
                reply.inodes.push(number);
                continue;
            };
            preparations.all.borrow_mut().remove(&(request.id, number));
            let inode = self.inode(number).filter(|inode| inode.links > 0);
            match (result, inode) {
                (Err(failure), _) if failure.kind() == Code::Fenced => reply.inodes.push(number),
                (_, None) => {}
                (Ok(prepared), Some(inode)) => {
                    reply.bytes += prepared.synced_bytes;
                    reply.withheld.extend(prepared.is_withheld.then_some(number));
                    reply.nodes.push(self.describe(number, inode, None));
                }
                (Err(failure), Some(_)) => reply.failed.push(Failed { inode: number, failure }),
            }
        }
        Ok(reply)
    }

    async fn prepare_inode(&self, number: u64, request: &Prepare) -> Result<Prepared, Failure> {
        let fid = self.view.fid(number);
        let synced = self.host.residency.sync_to_publish(&self.partition, fid, request.payer).await;
        if synced.as_ref().is_err_and(|failure| failure.errno == libc::EOPNOTSUPP) {
            // A sync reports only the errno.
            for xattr in &self.live_inode(number)?.rare().xattrs {
                if let Err(failure) = self.view.check_storable(&xattr.name) {
                    self.skip_refused_xattr(&xattr.name, failure)?;
                }
            }
        }
        let synced_bytes = synced?;
        let _file = self.host.files.records.lock(fid).await;
        let _backing = self.host.backings.lock(fid).await;
        let inode = self.live_inode(number)?;
        let mut local = Local { publishes: !inode.is_published, ..self.local(number) };
        let mut is_withheld = false;
        if inode.backing.is_none() {
            local = Local { publishes: true, ..self.create(number, &inode, true).await? };
        } else {
            let is_changed = inode.applied != inode.version;
            let mut is_due = if inode.is_directory() { request.completes } else { is_changed };
            // A wider mode reveals the data as a write would, wherever the file still is.
            let seen = inode.backing.as_ref().and_then(|backing| backing.permissions);
            let widens = inode.kind() == libc::S_IFREG
                && seen.is_some_and(|seen| !is_as_strict(&[Rules::from(&inode)], &[seen.into()]));
            let purpose = if widens { Purpose::Data } else { Purpose::Attributes };
            match request.check() {
                Check::Never => {}
                // A directory that a user has removed does not come back only for its times.
                Check::BeforeChange if !is_due || !is_changed => {
                    is_due = is_due && !self.spots(&self.view.survey(), number).await?.is_empty();
                }
                Check::BeforeChange | Check::Always => {
                    self.claim(number, purpose, u64::MAX).await?;
                }
            }
            if is_due {
                is_withheld =
                    !Box::pin(self.apply(number, request.widens.get(&number).copied())).await?;
            }
        }
        if local.publishes {
            self.change(local).await?;
        }
        Ok(Prepared { synced_bytes, is_withheld })
    }
}
