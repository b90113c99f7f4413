//! Opens, creates and truncates the files of a write-back tree.

use bb_bfs::FoundFile;
use bb_bfs::anchor::anchored;
use bb_context::authorize::{handle_signature, is_handle_authentic, signed};
use bb_mutants::Mutant;
use bb_proto::meta::{NamespaceReply, OpOpen};
use bb_proto::write_back::{OpCreate, Spare, TreeDetail, may_be_in_tree, synthetic};
use bb_proto::{Capability, Code, Failure, Fid, PartitionId, Rights, SessionId};

use super::messages::{Call, Node, Opened, Opening};
use super::names::NewFile;
use super::operations::{InTree, with_detail};
use super::permissions::Rules;
use super::transaction::{Committed, Planned};
use crate::access::{holds_writers, needs_directory_handle, open_id};
use crate::duplicates::{is_retryable, retry_if_late};

/// How often an open may find that its file has just been removed.
const OPEN_ATTEMPTS: u32 = 8;

/// A ticket is the signature of a handle that no file has.
const fn ticket_of(file: Fid) -> Fid {
    Fid(!file.0)
}

impl InTree<'_> {
    /// Adds the means for `count` deferred creates in `partition`, if the caller has a cache.
    pub fn add_spares(&self, detail: &mut TreeDetail, partition: PartitionId, count: usize) {
        if self.request.holder == 0 {
            return;
        }
        let view = &self.place.view;
        let shared = &self.access.ctx.shared;
        let spare = |_| {
            let number = view.new_number(Some(partition));
            let (fid, owner) = (view.fid(number), self.request.owner);
            let rights = Rights::READ.with(Rights::WRITE);
            let proof = Capability { session: SessionId(0), fid, rights, signature: [0; 16] };
            Spare {
                handle: self.access.sign_handle(self.request, &view.handle(number)),
                ticket: handle_signature(shared, ticket_of(fid), owner),
                capability: (&signed(shared, proof, owner)).into(),
            }
        };
        detail.spares = (0..count).map(spare).collect();
        detail.put_right = Some(self.access.issue(self.request, Fid(0), Rights::WRITE));
    }

    pub async fn create_deferred(&self, op: &OpCreate) -> Result<NamespaceReply, Failure> {
        let view = &self.place.view;
        let shared = &self.access.ctx.shared;
        let number = synthetic(&op.spare.handle.bfs_handle).filter(|(tree, number)| {
            let ticket = ticket_of(view.fid(*number));
            *tree == view.tree.id
                && may_be_in_tree(*number)
                && is_handle_authentic(shared, ticket, self.request.owner, &op.spare.ticket)
        });
        // After a change of the key, the file gets another number, and the client writes its data.
        let deferred = number.map(|(_, number)| (op, number));
        let truncates = if Mutant::LateCreateTruncates.is_active() { libc::O_TRUNC } else { 0 };
        let flags = op.access & libc::O_ACCMODE | libc::O_CREAT | truncates;
        let open = OpOpen { flags, mode: op.mode & 0o777, ..OpOpen::default() };
        let mut reply = self.open(&open, deferred).await?;
        if let Some(detail) = &mut reply.tree {
            detail.is_written &= deferred.is_some();
        }
        Ok(reply)
    }

    pub async fn open(
        &self,
        op: &OpOpen,
        deferred: Option<(&OpCreate, u64)>,
    ) -> Result<NamespaceReply, Failure> {
        for _ in 0..OPEN_ATTEMPTS {
            match self.try_open(op, deferred).await {
                Ok(None) => {}
                result => return result.map(Option::unwrap_or_default),
            }
        }
        Err(Failure::new(Code::Busy, "the file is replaced again and again"))
    }

    fn opening(&self, inode: u64, rights: Rights, deferred: Option<(&OpCreate, u64)>) -> Opening {
        let (request, deferred) = (self.request, deferred.filter(|(_, number)| *number == inode));
        Opening {
            inode,
            session: request.session,
            open_id: open_id(request.session, request.sequence),
            rights: rights.0,
            owner: request.owner,
            uid: request.credentials.uid,
            path_rule: 0,
            data: deferred.and_then(|(op, _)| op.data.clone()),
            closes: deferred.is_some_and(|(op, _)| op.closes),
            group: deferred.and_then(|(op, _)| op.group.clone()),
            is_ahead: request.opens_ahead,
            sender: 0,
            sender_epoch: 0,
        }
    }

    /// Returns `None` if the name has lost its file meanwhile.
    async fn try_open(
        &self,
        op: &OpOpen,
        deferred: Option<(&OpCreate, u64)>,
    ) -> Result<Option<NamespaceReply>, Failure> {
        let (view, is_reopen) =
            (&self.place.view, self.access.valid_reopen(self.request, op).is_some());
        let (mut committed, mut detail, existing) = match op.flags & libc::O_CREAT {
            _ if op.is_temporary() => {
                (Box::pin(self.create_temporary(op)).await?, TreeDetail::default(), None)
            }
            0 => (
                Committed::default(),
                TreeDetail::default(),
                Some(self.place.node(&self.request.credentials).await?),
            ),
            _ => self.create(op, deferred).await?,
        };
        if let Some(node) = existing.as_ref().filter(|_| !is_reopen) {
            Rules::from(&node.inode).check_open(&self.request.credentials, op.flags)?;
            if node.inode.is_directory() {
                let attributes = Some(view.attributes(node).await?);
                return Ok(Some(NamespaceReply { attributes, ..NamespaceReply::default() }));
            }
        }
        let number = existing.as_ref().map_or(committed.result, |node| node.number);
        let path_rule =
            self.path_rule(if op.is_temporary() { self.place.inode } else { number }).await;
        let (opened, granted) = match committed.opened.take() {
            Some(opened) => (Ok(opened), None),
            None => match self.register(op, number, existing.as_ref(), (path_rule, deferred)).await
            {
                Ok((opened, granted)) => (Ok(opened), granted),
                Err(failure) => (Err(failure), None),
            },
        };
        let Opened { mut file, mut node, is_written, has_group } = match opened {
            Err(failure) if failure.kind() == Code::StaleFile && existing.is_none() => {
                // A second create would undo that removal, which has followed this call's effect.
                let why = "the file was created, but removed before it could be opened";
                return Err(Failure::new(Code::StaleFile, why));
            }
            Err(failure) if failure.kind() == Code::StaleFile && !self.place.name.is_empty() => {
                return Ok(None);
            }
            opened => *opened?,
        };
        if let Some(granted) = granted {
            file.capability = self.access.issue(self.request, view.fid(number), granted);
        }
        if existing.is_some() && op.flags & libc::O_TRUNC != 0 {
            let state = match self.access.truncate_file(self.request, view.fid(number), 0).await {
                // The client never learns of this open. A retry would register the same one.
                Err(failure) if !is_retryable(&failure) => {
                    let _ = self.access.close_record(view.fid(number), &file).await;
                    return Err(failure);
                }
                state => state?,
            };
            (file.size, file.epoch, file.start) = (state.size, state.epoch, None);
            node = view.node(number).await?;
        }
        // An unlinked file that is open counts as having a hidden link.
        node.attributes.links = node.attributes.links.max(is_reopen.into());
        (detail.is_created, detail.is_written) =
            (existing.is_none(), existing.is_none() && is_written);
        detail.has_group = has_group;
        let entry = self.entry(&node).await?;
        Ok(Some(NamespaceReply {
            attributes: Some(entry.attributes),
            entry: self.request.with_entry.then(|| Box::new(entry)),
            file: Some(Box::new(file)),
            path_rule,
            ..with_detail(detail)
        }))
    }

    /// Answers a lookup of `node`, with an open if the caller may read it and it has no writer.
    pub async fn open_ahead(&self, node: &Node) -> Result<NamespaceReply, Failure> {
        let view = &self.place.view;
        let op = OpOpen { flags: libc::O_RDONLY, ..OpOpen::default() };
        if node.inode.kind() == libc::S_IFREG
            && node.is_cacheable
            && view.tree.is_active()
            // Such an open would count as a use, although the program may want only the attributes.
            && !view.tree.evicts()
            && Rules::from(&node.inode).check_open(&self.request.credentials, op.flags).is_ok()
        {
            let path_rule = self.path_rule(node.number).await;
            match self.register(&op, node.number, Some(node), (path_rule, None)).await {
                Ok((opened, _)) if holds_writers(&opened.file) => {
                    let entry = self.entry(&opened.node).await?;
                    return Ok(NamespaceReply {
                        attributes: Some(entry.attributes),
                        entry: Some(Box::new(entry)),
                        file: Some(Box::new(opened.file)),
                        path_rule,
                        ..NamespaceReply::default()
                    });
                }
                Ok((opened, _)) => {
                    self.access.close_record(view.fid(node.number), &opened.file).await?;
                }
                Err(failure) if is_retryable(&failure) => return Err(failure),
                // The program may want only the attributes.
                Err(_) => {}
            }
        }
        let entry = Some(Box::new(self.entry(node).await?));
        Ok(NamespaceReply { entry, ..NamespaceReply::default() })
    }

    /// Creates and opens a file without a name in one request, so that it is never unused.
    async fn create_temporary(&self, op: &OpOpen) -> Result<Committed, Failure> {
        let place = &self.place;
        let caller = &self.request.credentials;
        if !place.is_anchored || !place.name.is_empty() {
            return Err(needs_directory_handle());
        }
        let plan = async || {
            let mut plan =
                place.view.plan_temporary(caller, &place.node(caller).await?, op.mode)?;
            plan.opening =
                Some(self.opening(plan.result, self.access.access_for(self.request, op), None));
            Ok(Planned::Steps(plan))
        };
        let mut committed = self.commit(plan).await?;
        // The caller then repeats the open with the proper rights and QoS rule.
        committed.opened.take_if(|_| op.mode & 0o6000 != 0 || self.access.has_path_rules());
        Ok(committed)
    }

    /// Creates the file, or returns the one that has its name.
    async fn create(
        &self,
        op: &OpOpen,
        deferred: Option<(&OpCreate, u64)>,
    ) -> Result<(Committed, TreeDetail, Option<Node>), Failure> {
        let (place, caller) = (&self.place, &self.request.credentials);
        let number = deferred.map(|(_, number)| number);
        let new = NewFile { mode: libc::S_IFREG | op.mode & 0o7777, rare: None, number };
        let (is_exclusive, found) = (op.flags & libc::O_EXCL != 0, std::cell::RefCell::default());
        let plan = async || {
            if place.name.is_empty() && !is_exclusive {
                found.replace((Some(place.node(caller).await?), None));
                return Ok(Planned::Done(Committed::default()));
            }
            let slot = place.slot_to_fill(caller).await?;
            if slot.entry.current != 0 && !is_exclusive {
                found.replace((Some(slot.existing()?.clone()), None));
                return Ok(Planned::Done(Committed::default()));
            }
            let mut plan = place.view.plan_create(caller, &slot, &new)?;
            // Any other open needs the new inode before its rights and its QoS rule are known.
            if op.mode & 0o6000 == 0
                && op.flags & libc::O_ACCMODE != libc::O_RDONLY
                && !self.access.has_path_rules()
            {
                plan.opening = Some(self.opening(
                    plan.result,
                    self.access.access_for(self.request, op),
                    deferred,
                ));
            }
            found.replace((None, Some((slot.partition, slot.stripe.stripe))));
            Ok(Planned::Steps(plan))
        };
        let committed = self.commit(plan).await?;
        let ((existing, slot), mut detail) = (found.into_inner(), committed.detail());
        if let Some((partition, stripe)) =
            slot.filter(|(_, stripe)| stripe.holder == self.request.holder)
        {
            self.add_spares(&mut detail, partition, if deferred.is_some() { 1 } else { 2 });
            detail.stripes = stripe.partitions;
        }
        Ok((committed, detail, existing))
    }

    /// Registers the open. Also returns the rights for the client, if they are fewer.
    async fn register(
        &self,
        op: &OpOpen,
        number: u64,
        existing: Option<&Node>,
        (path_rule, deferred): (u32, Option<(&OpCreate, u64)>),
    ) -> Result<(Box<Opened>, Option<Rights>), Failure> {
        let (view, bfs_handle) = (&self.place.view, self.place.view.handle(number));
        let attributes = match existing {
            Some(node) => node.attributes,
            None => view.node(number).await?.attributes,
        };
        let writes = op.flags & (libc::O_ACCMODE | libc::O_TRUNC) != 0 && op.reopen.is_none();
        self.place
            .confirm_route(writes && existing.is_some_and(|node| node.inode.is_published))
            .await?;
        let op = OpOpen { path: anchored(&bfs_handle, b""), ..op.clone() };
        let mut found = FoundFile {
            attributes,
            bfs_handle,
            created: existing.is_none(),
            birth_ns: None,
            path: None,
        };
        let granted = self.access.grant(self.request, &op, &mut found).await?;
        let rights = granted.after_exchange();
        let opening = self.opening(number, rights, deferred.filter(|_| existing.is_none()));
        let opening = Opening {
            path_rule,
            sender: self.access.open_sender(self.request, rights),
            sender_epoch: self.access.ctx.shared.map().epoch,
            ..opening
        };
        let reply = view.call(view.home(number), Call::Open(Box::new(opening))).await;
        let reply = reply.map_err(retry_if_late)?;
        let opened =
            reply.opened.ok_or_else(|| Failure::new(Code::Invalid, "the reply has no open"))?;
        Ok((opened, Some(granted).filter(|granted| *granted != rights)))
    }

    pub async fn truncate(&self, size: u64) -> Result<NamespaceReply, Failure> {
        let (view, request) = (&self.place.view, self.request);
        let node = self.place.node(&request.credentials).await?;
        if !matches!(node.inode.kind(), libc::S_IFREG | libc::S_IFDIR) {
            return Err(Failure::errno(libc::EINVAL, "not a regular file"));
        }
        Rules::from(&node.inode).check_open(&request.credentials, libc::O_WRONLY)?;
        // The flag makes the grant clear the setuid and setgid bits.
        let op = OpOpen { flags: libc::O_WRONLY | libc::O_TRUNC, ..OpOpen::default() };
        let (opened, _) = self.register(&op, node.number, Some(&node), (0, None)).await?;
        let truncated = self.access.truncate_file(request, view.fid(node.number), size).await;
        let closed = self.access.close_record(view.fid(node.number), &opened.file).await;
        truncated.and(closed).map(|()| NamespaceReply::default())
    }
}
