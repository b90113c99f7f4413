//! Decides whether a path or a handle leads into a write-back tree. The BFS must never resolve a
//! path that does, because a published file would then have a second identity.

use std::rc::Rc;

use bb_bfs::{BfsError, anchor, confirmed, is_reserved};
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_partition::names::records::ROOT;
use bb_proto::meta::{BfsHandle, Credentials};
use bb_proto::tree::TreeState;
use bb_proto::write_back::NAME_BYTES_MAX;
use bb_proto::{Code, Failure, Fid};

use super::messages::Node;
use super::permissions::{Rules, SEARCH};
use super::view::{Slot, View};
use super::{TreeRef, WriteBack, errno};

/// As in Linux.
const LINKS_MAX: u32 = 40;

/// Where a path leads.
pub enum Target {
    /// To the BFS. A path that has passed through a tree is replaced.
    Bfs(Option<Vec<u8>>),
    Tree(Place),
}

impl Target {
    pub const fn place(&self) -> Option<&Place> {
        if let Self::Tree(place) = self { Some(place) } else { None }
    }
}

/// A name in a directory of a tree, or an inode itself.
#[derive(Clone)]
pub struct Place {
    pub view: View,
    pub inode: u64,
    /// Empty for the inode itself.
    pub name: Vec<u8>,
    /// The request names this place by a handle, so a retry has the same one.
    pub is_anchored: bool,
}

/// The caller of a resolution.
#[derive(Clone, Copy)]
pub struct Walker<'a> {
    pub caller: &'a Credentials,
    /// See [`View::holder`]. It applies only to an anchored place.
    pub holder: Option<u64>,
    /// See [`bb_proto::meta::NamespaceOp::follows`].
    pub follows: Option<bool>,
}

impl Place {
    /// Reads the name, which the caller must be permitted to look up.
    pub async fn slot(&self, caller: &Credentials) -> Result<Slot, Failure> {
        let slot = match self.view.slot(self.inode, &self.name).await {
            Err(failure) if failure.kind() == Code::StaleFile => {
                let is_file = self.view.node(self.inode).await.map(|it| !it.inode.is_directory());
                return Err(match is_file {
                    Ok(true) => errno(libc::ENOTDIR),
                    _ if self.is_anchored => failure,
                    _ => errno(libc::ENOENT),
                });
            }
            slot => slot?,
        };
        Rules::from(&slot.stripe.stripe).check(caller, SEARCH)?;
        if self.name.len() > NAME_BYTES_MAX {
            return Err(errno(libc::ENAMETOOLONG));
        }
        Ok(slot)
    }

    /// Reads the inode at the place.
    pub async fn node(&self, caller: &Credentials) -> Result<Node, Failure> {
        if self.name.is_empty() {
            return self.view.node(self.inode).await;
        }
        self.slot(caller).await?.existing().cloned()
    }

    /// True for a name that the BFS keeps for Burstbay.
    pub fn is_reserved(&self) -> bool {
        is_reserved(&self.name, self.inode == ROOT && self.view.tree.is_whole_namespace())
    }
}

/// The names of a path in reverse order. A final slash requires a directory, as "." does.
fn components(path: &[u8]) -> Vec<Vec<u8>> {
    let names = path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty());
    path.ends_with(b"/").then_some(&b"."[..]).into_iter().chain(names).map(<[u8]>::to_vec).collect()
}

fn child(path: &[u8], name: &[u8]) -> Vec<u8> {
    [if path == b"/" { &[][..] } else { path }, name].join(&b'/')
}

fn parent(path: &[u8]) -> Option<Vec<u8>> {
    let cut = path.iter().rposition(|byte| *byte == b'/').filter(|_| path != b"/")?;
    Some(path[..cut.max(1)].to_vec())
}

/// The directory that a walk has reached.
enum Position {
    /// On the BFS, with the directory's attributes if the walk has seen them.
    Outside(Vec<u8>, Option<Rules>),
    /// At the root of a tree, which has this path.
    Root(TreeRef, Vec<u8>),
    Inside(View, u64),
}

/// The resolution of one path.
struct Walk<'a> {
    trees: &'a Rc<WriteBack>,
    walker: Walker<'a>,
    at: Position,
    /// The names that remain, in reverse order.
    rest: Vec<Vec<u8>>,
    links: u32,
    has_entered: bool,
}

impl WriteBack {
    /// Resolves an absolute or anchored path.
    pub(crate) async fn route(
        self: &Rc<Self>,
        path: &[u8],
        walker: Walker<'_>,
    ) -> Result<Target, Failure> {
        if let Some((base, name)) = anchor::split(path).map_err(|error| to_failure(&error))? {
            return self.route_anchored(&base, name, walker).await;
        }
        let mut rest = components(path);
        rest.retain(|name| name != b".");
        if rest.iter().any(|name| name == b"..") {
            return Err(errno(libc::EINVAL));
        }
        let canonical = rest.iter().rev().fold(b"/".to_vec(), |path, name| child(&path, name));
        let at = Position::Outside(b"/".to_vec(), None);
        let mut walk = Walk { trees: self, walker, at, rest, links: 0, has_entered: false };
        if let Some(tree) = self.tree_above(&canonical) {
            // Otherwise the walk finds out what is there now.
            if self.reaches_root(&tree, walker.caller).await? {
                walk.rest.truncate(walk.rest.len() - (tree.fids.len() - 1));
                walk.at = Position::Root(tree.clone(), tree.path.clone());
            }
        } else if !self.is_in_use()
            || !self.ctx.bfs.may_have_links(path).await.map_err(|error| to_failure(&error))?
        {
            return Ok(Target::Bfs(None));
        }
        walk.run().await
    }

    async fn route_anchored(
        self: &Rc<Self>,
        base: &BfsHandle,
        name: &[u8],
        walker: Walker<'_>,
    ) -> Result<Target, Failure> {
        let (tree, inode, name) = match self.inode_of(base)? {
            Some((tree, inode)) => (tree, inode, name),
            None => {
                match self.tree_named(fid_of(base), name).filter(|_| walker.follows.is_some()) {
                    Some(tree) if self.reaches_root(&tree, walker.caller).await? => {
                        (tree, ROOT, &b""[..])
                    }
                    _ => return Ok(Target::Bfs(None)),
                }
            }
        };
        if name.is_empty() && inode == ROOT && tree.state() == TreeState::Starting {
            return Ok(Target::Bfs(None));
        }
        let view = View { holder: walker.holder, ..self.enter(tree)? };
        Ok(Target::Tree(Place { view, inode, name: name.to_vec(), is_anchored: true }))
    }

    /// The tree whose registered path ends with `name` in the directory `parent`.
    fn tree_named(&self, parent: Fid, name: &[u8]) -> Option<TreeRef> {
        let annex = self.ctx.shared.annex();
        let below = annex.trees_through(parent).next().filter(|_| !name.is_empty())?;
        let (path, _) = below.chain().find(|(_, fid)| *fid == parent)?;
        let is_in_parent = |tree: &TreeRef| tree.fids.iter().rev().nth(1) == Some(&parent.into());
        self.tree_at(&child(path, name)).filter(is_in_parent)
    }

    fn enter(self: &Rc<Self>, tree: TreeRef) -> Result<View, Failure> {
        if tree.state() == TreeState::Starting || tree.details().is_sealed {
            tree.check_active()?;
        }
        Ok(self.view(tree))
    }

    /// Follows the symbolic link at an anchored place, if it has one.
    pub(crate) async fn follow(
        self: &Rc<Self>,
        place: &Place,
        walker: Walker<'_>,
    ) -> Result<Option<Target>, Failure> {
        // The operation itself reports any error.
        let entry = place.view.entry(place.inode, &place.name).await.map(|slot| slot.entry);
        if !entry.is_ok_and(|entry| entry.current != 0 && entry.kind == u32::from(libc::DT_LNK)) {
            return Ok(None);
        }
        let view = View { holder: walker.holder.map(|_| 0), ..place.view.clone() };
        let (at, rest) = (Position::Inside(view, place.inode), vec![place.name.clone()]);
        Walk { trees: self, walker, at, rest, links: 0, has_entered: true }.run().await.map(Some)
    }
}

impl Walk<'_> {
    async fn run(mut self) -> Result<Target, Failure> {
        loop {
            let target = match &self.at {
                Position::Outside(path, rules) => self.step_outside(path.clone(), *rules).await?,
                Position::Root(tree, path) => self.step_in(tree.clone(), path.clone())?,
                Position::Inside(view, inode) => self.step_inside(view.clone(), *inode).await?,
            };
            if let Some(target) = target {
                return Ok(target);
            }
        }
    }

    fn on_bfs(&self, path: Vec<u8>) -> Option<Target> {
        Some(Target::Bfs(self.has_entered.then_some(path)))
    }

    fn ends_here(&self) -> bool {
        self.rest.is_empty() && self.walker.follows != Some(true)
    }

    fn step_in(&mut self, tree: TreeRef, path: Vec<u8>) -> Result<Option<Target>, Failure> {
        // The root's own name is on the BFS.
        if self.rest.is_empty()
            && (self.walker.follows.is_none() || tree.state() == TreeState::Starting)
        {
            return Ok(self.on_bfs(path));
        }
        let view = View { holder: self.walker.holder.map(|_| 0), ..self.trees.enter(tree)? };
        self.at = Position::Inside(view, ROOT);
        self.has_entered = true;
        Ok(None)
    }

    async fn step_outside(
        &mut self,
        path: Vec<u8>,
        rules: Option<Rules>,
    ) -> Result<Option<Target>, Failure> {
        let caller = self.walker.caller;
        if path == b"/"
            && let Some(tree) = self.trees.tree_at(&path)
        {
            return self.step_in(tree, path);
        }
        let Some(name) = self.rest.pop() else { return Ok(self.on_bfs(path)) };
        let next = match &name[..] {
            b"." => return Ok(None),
            b".." => {
                let Some(parent) = parent(&path) else { return self.leave() };
                self.at = Position::Outside(parent, None);
                return Ok(None);
            }
            name => child(&path, name),
        };
        let bfs = &*self.trees.ctx.bfs;
        if self.ends_here() && self.trees.tree_at(&next).is_none() {
            return Ok(self.on_bfs(next));
        }
        let found = match confirmed(bfs, bfs.lookup(caller, &next, true).await).await {
            Ok(found) => match self.trees.inode_of(&found.bfs_handle)? {
                Some((tree, _)) => return self.step_in(tree, next),
                None if self.ends_here() => return Ok(self.on_bfs(next)),
                None => found.attributes,
            },
            Err(BfsError::Errno(libc::ENOENT)) if self.rest.is_empty() => {
                return Ok(self.on_bfs(next));
            }
            Err(error) => return Err(to_failure(&error)),
        };
        match found.mode & libc::S_IFMT {
            libc::S_IFLNK => {
                let text = confirmed(bfs, bfs.readlink(caller, &next).await).await;
                self.follow(&text.map_err(|error| to_failure(&error))?, rules, found.uid)
            }
            libc::S_IFDIR => {
                let rules = Rules::from(&found);
                self.at = Position::Outside(next, Some(rules));
                Ok(None)
            }
            _ if self.rest.is_empty() => Ok(self.on_bfs(next)),
            _ => Err(errno(libc::ENOTDIR)),
        }
    }

    async fn step_inside(&mut self, view: View, inode: u64) -> Result<Option<Target>, Failure> {
        let (caller, name) = (self.walker.caller, self.rest.pop().unwrap_or_default());
        let place = Place { view, inode, name, is_anchored: false };
        match &place.name[..] {
            b"" => return Ok(Some(Target::Tree(place))),
            b"." => return Ok(None),
            b".." => {
                let directory = place.view.node(inode).await?.inode;
                Rules::from(&directory).check(caller, SEARCH)?;
                self.at = match (inode, parent(&place.view.tree.path)) {
                    (ROOT, None) => return self.leave(),
                    (ROOT, Some(parent)) => Position::Outside(parent, None),
                    _ => Position::Inside(place.view, directory.parent),
                };
                return Ok(None);
            }
            _ if self.ends_here() => return Ok(Some(Target::Tree(place))),
            _ => {}
        }
        // The walk needs no inode of a directory, whose permissions are in its stripes.
        let mut slot = place.view.entry(inode, &place.name).await.ok();
        if !slot.as_ref().is_some_and(|slot| slot.entry.is_directory()) {
            slot = None;
        }
        let slot = match slot {
            Some(slot) => slot,
            None => place.slot(caller).await?,
        };
        let rules = Rules::from(&slot.stripe.stripe);
        rules.check(caller, SEARCH)?;
        match &slot.node {
            Some(Node { inode: link, .. }) if link.kind() == libc::S_IFLNK => {
                self.follow(&link.rare().link, Some(rules), link.uid)
            }
            _ if self.rest.is_empty() => Ok(Some(Target::Tree(place))),
            _ if slot.entry.is_directory() => {
                self.at = Position::Inside(place.view, slot.entry.current);
                Ok(None)
            }
            _ => slot.existing().and(Err(errno(libc::ENOTDIR))),
        }
    }

    /// Continues with the text of a link that `owner` has in a directory with these rules.
    fn follow(
        &mut self,
        mut text: &[u8],
        directory: Option<Rules>,
        owner: u32,
    ) -> Result<Option<Target>, Failure> {
        self.links += 1;
        if self.links > LINKS_MAX {
            return Err(errno(libc::ELOOP));
        }
        if let Some(directory) = directory.filter(|_| self.rest.is_empty()) {
            directory.check_follow(self.walker.caller, owner)?;
        }
        if text.starts_with(b"/") {
            let root = self.trees.ctx.bfs.mount_point().map(|it| it.trim_end_matches('/'));
            let below = root.and_then(|root| text.strip_prefix(root.as_bytes()));
            let Some(below @ ([] | [b'/', ..])) = below else { return self.leave() };
            (text, self.at) = (below, Position::Outside(b"/".to_vec(), None));
        }
        self.rest.extend(components(text));
        Ok(None)
    }

    /// Ends a walk that leaves the BFS. Without a tree on the way, the BFS knows whether it returns.
    fn leave(&self) -> Result<Option<Target>, Failure> {
        if !self.has_entered {
            return Ok(Some(Target::Bfs(None)));
        }
        let why = "the path leaves the backing file system through a symbolic link";
        Err(Failure::errno(libc::EXDEV, why))
    }
}
