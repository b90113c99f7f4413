//! Answers the queries of clients in a write-back tree. Any holder may cache a directory. Other answers
//! are cacheable only if their hosts have lent them.

use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_partition::names::records::{NamedEntry, ROOT};
use bb_proto::lease::{
    Answer, LOANS, NamedAnswer, Query, Question, Wanted, exclusive_key, file_key, listing_key,
    loan_key, name_key,
};
use bb_proto::meta::{Namespace as Request, NamespaceOp, OpOpen};
use bb_proto::{Failure, Fid, Rights};

use super::answer_cache::Filled;
use super::fill::{Filler, declined, failed, may_be_read};
use crate::write_back::WriteBack;
use crate::write_back::messages::{Lent, Loan, Node};
use crate::write_back::operations::Places;
use crate::write_back::permissions::{READ, Rules};
use crate::write_back::routing::{Place, Target, Walker};
use crate::write_back::transaction::Operation;
use crate::write_back::view::Slot;

/// The keys of each answer that a directory has lent.
fn keys_of_loan(directory: Fid, lent: Lent) -> Vec<u64> {
    let keys = [file_key(directory), loan_key(directory), LOANS];
    match lent {
        Lent::No => Vec::new(),
        Lent::ToHolder => [&keys[..], &[exclusive_key(directory)]].concat(),
        Lent::ToAll => keys.into(),
    }
}

impl Filler {
    /// The place of a query in a write-back tree, unless it concerns an ancestor.
    pub async fn place_of(
        trees: &Rc<WriteBack>,
        request: &Request,
        query: &Query,
    ) -> Result<Option<Place>, Failure> {
        let path = match (&query.directory, trees.tree(query.tree)) {
            (Some(directory), _) => anchored(&directory.bfs_handle, &query.name),
            (None, Some(tree)) if tree.is_whole_namespace() => {
                anchored(&tree.details().root, &query.name)
            }
            (None, Some(tree)) if tree.path[1..] == query.name => tree.path.clone(),
            (None, _) => return Ok(None),
        };
        let holder = Some(if query.is_not_exclusive { 0 } else { query.holder });
        let walker = Walker { caller: &request.credentials, holder, follows: Some(false) };
        Ok(match trees.route(&path, walker).await? {
            Target::Tree(place) => Some(place),
            Target::Bfs(_) => None,
        })
    }

    /// Answers `query` about a place in `directory`.
    pub async fn fill_at(
        &self,
        request: &Request,
        query: &Query,
        (mut place, directory): (Place, Fid),
        may_lend: bool,
    ) -> Result<Filled, Failure> {
        if query.holder == 0 || place.view.tree.id != query.tree {
            return Ok(declined());
        }
        let is_listing = matches!(query.question, Some(Question::List(_)));
        place.view.loan = (place.name.is_empty() == is_listing).then(|| Loan {
            directory: place.inode,
            holder: place.view.holder.unwrap_or(0),
            is_released: false,
            with_page: query.with_page,
            may_be_to_all: may_lend,
        });
        let filled = match &query.question {
            Some(Question::List(after)) => Self::fill_listing(request, &place, after).await,
            _ => self.fill_name(request, query, (&place, directory)).await,
        };
        match filled {
            Err(failure) if matches!(failure.errno, libc::ENOENT | libc::EACCES) => {
                Ok(failed(failure.errno, Vec::new()))
            }
            filled => filled,
        }
    }

    async fn fill_listing(
        request: &Request,
        place: &Place,
        after: &[u8],
    ) -> Result<Filled, Failure> {
        let node = place.node(&request.credentials).await?;
        if !place.name.is_empty() || !node.inode.is_directory() {
            return Ok(declined());
        }
        Rules::from(&node.inode).check(&request.credentials, READ)?;
        let (page, lent) = place.view.list_with_loan(node.number, after).await?;
        // The holder's own changes do not recall a listing.
        let lent = if lent == Lent::ToAll { lent } else { Lent::No };
        let keys = keys_of_loan(place.view.fid(node.number), lent);
        let answer = Answer { keys, entries: page.entries, last: page.last, ..Answer::default() };
        Ok((answer, Rc::default()))
    }

    async fn fill_name(
        &self,
        request: &Request,
        query: &Query,
        (place, directory): (&Place, Fid),
    ) -> Result<Filled, Failure> {
        let caller = &request.credentials;
        let slot = if place.name.is_empty() { None } else { Some(place.slot(caller).await?) };
        let lent = slot.as_ref().map_or(Lent::No, |slot| slot.stripe.lent());
        let node = match &slot {
            Some(slot) if slot.entry.current == 0 && lent == Lent::ToAll => {
                return Ok(failed(libc::ENOENT, keys_of_loan(directory, lent)));
            }
            Some(slot) => slot.existing()?.clone(),
            None => place.node(caller).await?,
        };
        let mut found =
            self.answer_for(request, (place, directory), &query.name, &node, lent).await?;
        if let Some(Question::Access(mode)) = query.question {
            let errno = Rules::from(&node.inode).check(caller, mode).map_or(libc::EACCES, |()| 0);
            return Ok(failed(errno, found.keys));
        }
        // The right to search a directory does not reveal its other names.
        let may_list = |slot: &Slot| Rules::from(&slot.stripe.stripe).check(caller, READ).is_ok();
        if let Some(slot) = slot.filter(|slot| may_list(slot) && !found.keys.is_empty()) {
            found.page = self.page_of(request, (place, directory), slot).await?;
        }
        let size = node.attributes.size;
        let needs_payload = match query.wanted() {
            _ if query.question.is_none() => false,
            Wanted::Payload => true,
            Wanted::PlacesOrPayload => size > 0 && found.known_places().is_none(),
            Wanted::Places | Wanted::NewPlaces => false,
        };
        if found.places.is_none() && query.question.is_some() && query.wanted() == Wanted::Payload {
            return Ok(declined());
        }
        if found.places.is_none() || !needs_payload {
            return Ok((found, Rc::default()));
        }
        let op = OpOpen { flags: libc::O_RDONLY, ..OpOpen::default() };
        let request = Request { op: Some(NamespaceOp::Open(op)), ..request.clone() };
        let place = Place { inode: node.number, name: Vec::new(), ..place.clone() };
        let operation =
            Operation { request: &request, access: &self.namespace.access, session: None };
        let places = Places { place, to: None, earlier: None };
        let Some(open) = self.namespace.write_back.perform(operation, places).await?.file else {
            return Ok(declined());
        };
        Ok(self.with_contents(&open, size, found).await)
    }

    /// The answers for the names that have come with `slot`.
    async fn page_of(
        &self,
        request: &Request,
        (place, directory): (&Place, Fid),
        slot: Slot,
    ) -> Result<Vec<NamedAnswer>, Failure> {
        let lent = slot.stripe.lent();
        // The inodes stay in their partition when a directory splits, and when a file is renamed.
        let numbers = slot.page.iter().map(|named| named.entry.current);
        let elsewhere = numbers.filter(|number| place.view.home(*number) != slot.partition);
        let mut nodes = place.view.nodes(elsewhere).await.unwrap_or_default();
        nodes.extend(slot.page_nodes.into_iter().map(|node| (node.number, node)));
        let mut page = Vec::new();
        for NamedEntry { name, entry, .. } in slot.page {
            let Some(node) = nodes.get(&entry.current).filter(|node| node.inode.links > 0) else {
                continue;
            };
            let answer = self.answer_for(request, (place, directory), &name, node, lent).await?;
            page.extend((!answer.keys.is_empty()).then_some(NamedAnswer { name, answer }));
        }
        Ok(page)
    }

    /// The answer to a lookup that has found `node` under a name that is `lent`.
    async fn answer_for(
        &self,
        request: &Request,
        (place, directory): (&Place, Fid),
        name: &[u8],
        node: &Node,
        lent: Lent,
    ) -> Result<Answer, Failure> {
        let inode = &node.inode;
        let fid = place.view.fid(node.number);
        let is_own = Some(inode.holder) == place.view.holder && inode.holder != 0;
        let mut keys = if inode.is_directory() && inode.links > 0 {
            vec![file_key(directory), listing_key(fid)]
        } else if inode.parent == place.inode
            && node.is_cacheable
            && node.number != ROOT
            && node.lent() == lent
            && (lent == Lent::ToAll || is_own)
        {
            keys_of_loan(directory, lent)
        } else {
            Vec::new()
        };
        if !keys.is_empty() {
            keys.extend([name_key(directory, name), file_key(fid)]);
        }
        let access = &self.namespace.access;
        let entry = Some(access.tree_entry(request, &place.view, node).await?);
        let mut answer =
            Answer { keys, entry, link: inode.rare().link.clone(), ..Answer::default() };
        // Only an open on a server detects the direct edit of a published file.
        if may_be_read(&answer)
            && !inode.is_published
            && Rules::from(inode).check(&request.credentials, READ).is_ok()
        {
            answer.places = Some(node.places.clone());
            answer.capability = Some(access.issue(request, fid, Rights::READ));
        }
        Ok(answer)
    }
}
