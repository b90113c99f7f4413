//! Answers the lookups of clients in a write-back tree. Any holder may cache a directory. Other
//! answers are cacheable only under the exclusive lease on their directory.

use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_partition::names::records::ROOT;
use bb_proto::lease::{
    Answer, CONTENTS_BYTES_MAX, Query, Question, exclusive_key, file_key, listing_key, name_key,
};
use bb_proto::meta::{Namespace as Request, NamespaceOp, OpOpen};
use bb_proto::{Failure, Fid};

use super::answer_cache::Filled;
use super::fill::{Filler, declined, failed};
use crate::write_back::WriteBack;
use crate::write_back::operations::Places;
use crate::write_back::permissions::Rules;
use crate::write_back::routing::{Place, Target, Walker};
use crate::write_back::transaction::Operation;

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
        let walker = Walker {
            caller: &request.credentials,
            holder: Some(query.holder),
            follows: Some(false),
        };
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
        (place, directory): (&Place, Fid),
    ) -> Result<Filled, Failure> {
        let (view, caller) = (&place.view, &request.credentials);
        if query.holder == 0
            || view.tree.id != query.tree
            || matches!(query.question, Some(Question::List(_)))
        {
            return Ok(declined());
        }
        let node = match place.node(caller).await {
            Err(failure) if matches!(failure.errno, libc::ENOENT | libc::EACCES) => {
                return Ok(failed(failure.errno, Vec::new()));
            }
            node => node?,
        };
        let (inode, fid) = (&node.inode, view.fid(node.number));
        let mut keys = vec![file_key(directory), name_key(directory, &query.name), file_key(fid)];
        if inode.is_directory() && inode.links > 0 {
            keys.push(listing_key(fid));
        } else if (inode.holder, inode.parent) == (query.holder, place.inode)
            && node.is_cacheable
            && node.number != ROOT
        {
            keys.push(exclusive_key(directory));
        } else {
            keys.clear();
        }
        let entry = self.namespace.access.tree_entry(request, view, &node).await?;
        let found = Answer { keys, link: inode.rare().link.clone(), ..Answer::default() };
        let wanted = match query.question {
            None => return Ok((Answer { entry: Some(entry), ..found }, Rc::default())),
            Some(Question::Access(mode)) => mode,
            Some(_) => libc::R_OK.cast_unsigned(),
        };
        if Rules::from(inode).check(caller, wanted).is_err() {
            return Ok(failed(libc::EACCES, found.keys));
        }
        if query.question != Some(Question::Contents(())) {
            return Ok((found, Rc::default()));
        }
        let size = entry.attributes.size;
        if inode.kind() != libc::S_IFREG || size > CONTENTS_BYTES_MAX || found.keys.is_empty() {
            return Ok(declined());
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
        Ok(self.with_contents(&open, size, Answer { entry: Some(entry), ..found }).await)
    }
}
