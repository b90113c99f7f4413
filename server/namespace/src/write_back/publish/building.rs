//! Publishes new directories with their contents, by one rename each.
//!
//! 1. The hosts create the backing files in a staged subtree, a level at a time.
//! 2. The pass checks that the subtree is complete, and that the tree still has the same names.
//! 3. It logs the intents of all those names.
//! 4. A batch places the top, as it would place an empty directory.
//! 5. The pass logs the names as published.
//!
//! Only step 4 ever moves a directory of a subtree. After any deviation the subtree stays where it
//! is, and later batches publish its names one by one. This phase thus need not report a failure.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bb_partition::names::records::{Entry, Inode};
use bb_proto::Failure;
use futures_util::{StreamExt, stream};

use super::batch::Batch;
use super::prepare::Prepared;
use super::round::Round;
use crate::write_back::messages::{Check, FileAction, Node, Prepare, Selection, SubtreePlace};
use crate::write_back::permissions::Rules;
use crate::write_back::scans::{BATCH_ENTRIES, IN_FLIGHT, Item, Page, only_name};
use crate::write_back::subtrees::{SUBTREE_BIT, SUBTREE_NAMES_MAX};
use crate::write_back::survey::Survey;

/// The most names that the phase holds, at about 150 bytes each.
const NAMES_MAX: usize = 1_000_000;

/// The new directories that remain to be built.
struct NewDirectories {
    /// The entries of those whose parents are not new, or have had their turn.
    tops: Vec<Item>,
    /// The new entries in each of them.
    contents: BTreeMap<u64, Vec<Item>>,
}

/// A name that is being built.
struct Planned {
    item: Item,
    place: SubtreePlace,
}

/// The subtrees that are built together, and share their requests and flushes.
#[derive(Default)]
struct Group {
    names: Vec<Planned>,
    /// The nonces of those that were given up.
    given_up: BTreeSet<u32>,
}

impl Group {
    /// The names in the subtrees that were not given up.
    fn remaining(&self) -> impl Iterator<Item = &Planned> {
        self.names.iter().filter(|name| !self.given_up.contains(&name.place.nonce))
    }

    fn tops(&self) -> impl Iterator<Item = &Planned> {
        self.remaining().filter(|name| name.place.directory.is_none())
    }

    /// The entries below the tops, as `edit` changes them.
    fn contents(&self, edit: impl Fn(Entry) -> Entry) -> Vec<Item> {
        let below = self.remaining().filter(|name| name.place.directory.is_some());
        below.map(|name| Item { entry: edit(name.item.entry), ..name.item.clone() }).collect()
    }

    fn give_up_unless(&mut self, is_good: impl Fn(&Planned) -> bool) {
        let bad = self.names.iter().filter(|name| !is_good(name));
        self.given_up.extend(bad.map(|name| name.place.nonce));
    }
}

impl Planned {
    /// True if the inode has its backing file at this place, and no other name in the tree.
    fn is_built(&self, node: Option<&Node>) -> bool {
        let Some(Node { inode, .. }) = node else { return false };
        let is_in_place = inode.backing.as_ref().is_some_and(|backing| {
            backing.nonce == self.place.nonce
                && backing.permissions == Some(Rules::from(inode).into())
        });
        is_in_place && only_name(inode).as_ref() == Some(&self.item.key)
    }
}

fn is_directory(item: &Item) -> bool {
    item.entry.kind == u32::from(libc::DT_DIR)
}

const fn is_new(item: &Item) -> bool {
    item.entry.current != 0 && !item.entry.is_outdated()
}

/// Whether an entry's inode can get its first backing file under that name.
fn is_buildable(item: &Item, inode: &Inode) -> bool {
    inode.backing.is_none() && only_name(inode).as_ref() == Some(&item.key)
}

/// Whether a file's owner, with whose credentials it is created, can write a directory.
const fn admits(directory: &Inode, file: &Inode) -> bool {
    file.uid == 0 || file.uid == directory.uid && directory.mode & 0o300 == 0o300
}

impl Round<'_> {
    pub async fn build(&self) -> Result<(), Failure> {
        let ctx = &self.view.trees.ctx;
        // A server without privileges could not search every subtree.
        if self.agenda.number > 0 || ctx.bfs.is_single_user() {
            return Ok(());
        }
        let mut new = Box::pin(self.find_new_directories()).await?;
        while !new.tops.is_empty() {
            let epoch = ctx.shared.map().epoch;
            let mut group = Box::pin(self.build_group(&mut new)).await?;
            // A server that has failed meanwhile may still create a file in a subtree.
            if ctx.shared.map().epoch != epoch {
                break;
            }
            Box::pin(self.publish_group(&mut group)).await?;
            // The cause, such as a quota, would probably affect the next group too.
            if !group.given_up.is_empty() {
                break;
            }
        }
        Ok(())
    }

    async fn find_new_directories(&self) -> Result<NewDirectories, Failure> {
        let mut tops = self.find_new(is_directory).await?;
        let directories: BTreeSet<u64> = tops.iter().map(|item| item.entry.current).collect();
        tops.retain(|item| !directories.contains(&item.key.directory));
        let mut contents = BTreeMap::<u64, Vec<Item>>::new();
        if !tops.is_empty() {
            for item in self.find_new(|item| directories.contains(&item.key.directory)).await? {
                contents.entry(item.key.directory).or_default().push(item);
            }
        }
        Ok(NewDirectories { tops, contents })
    }

    /// Collects some of the new entries that the jobs ask for.
    async fn find_new(&self, is_selected: impl Fn(&Item) -> bool) -> Result<Vec<Item>, Failure> {
        let found = RefCell::new(Vec::new());
        let add = async |Page { mut items, .. }| {
            items.retain(|item| {
                is_new(item)
                    && is_selected(item)
                    && !self.pass.failed.borrow().contains_key(&item.key)
            });
            items.truncate(NAMES_MAX - found.borrow().len());
            let items = self.wanted(items).await?;
            found.borrow_mut().extend(items);
            Ok(())
        };
        self.view.scan(Selection::Differing, &[], add).await?;
        Ok(found.into_inner())
    }

    /// Takes as many tops as probably fit into a group, and publishes the directories above them.
    async fn next_tops(&self, new: &mut NewDirectories) -> Result<Vec<Planned>, Failure> {
        let mut tops = Vec::new();
        let mut names = 0;
        while names < SUBTREE_NAMES_MAX / 2
            && tops.len() < BATCH_ENTRIES
            && let Some(top) = new.tops.pop()
        {
            if let Some(contents) = new.contents.get(&top.entry.current) {
                names += contents.len();
                tops.push(top);
            }
        }
        let parents = tops.iter().map(|top| top.key.directory).collect();
        let mut above = self.lineage(&self.view.survey(), parents, &mut BTreeSet::new()).await?;
        above.retain(|item| item.entry.differs());
        Box::pin(self.publish(above)).await?;
        let nodes = self.view.nodes(tops.iter().map(|top| top.entry.current)).await?;
        let mut planned = Vec::new();
        for item in tops {
            if nodes.get(&item.entry.current).is_some_and(|node| is_buildable(&item, &node.inode)) {
                let nonce = self.view.new_nonce() | SUBTREE_BIT;
                planned.push(Planned {
                    item,
                    place: SubtreePlace { nonce, ..SubtreePlace::default() },
                });
            } else {
                let contents = new.contents.remove(&item.entry.current).unwrap_or_default();
                new.tops.extend(contents.into_iter().filter(is_directory));
            }
        }
        Ok(planned)
    }

    /// Step 1.
    async fn build_group(&self, new: &mut NewDirectories) -> Result<Group, Failure> {
        let mut group = Group::default();
        let mut level = self.next_tops(new).await?;
        while !level.is_empty() {
            for some in level.chunks(BATCH_ENTRIES) {
                let places: BTreeMap<u64, SubtreePlace> = some
                    .iter()
                    .filter(|name| !group.given_up.contains(&name.place.nonce))
                    .map(|name| (name.item.entry.current, name.place.clone()))
                    .collect();
                let inodes = places.keys().copied().collect();
                let prepared =
                    self.prepare(Prepare { inodes, places, ..Prepare::default() }).await?;
                let failed = some
                    .iter()
                    .filter(|name| prepared.get(&name.item.entry.current) != Some(&Ok(())));
                group.given_up.extend(failed.map(|name| name.place.nonce));
            }
            let room = SUBTREE_NAMES_MAX.saturating_sub(group.names.len() + level.len());
            let next = self.next_level(&level, new, room).await?;
            group.names.append(&mut level);
            level = next;
        }
        Ok(group)
    }

    /// Plans at most `room` names in the directories of a level. A directory that is left out becomes
    /// the top of a later subtree.
    async fn next_level(
        &self,
        level: &[Planned],
        new: &mut NewDirectories,
        mut room: usize,
    ) -> Result<Vec<Planned>, Failure> {
        let mut candidates = Vec::new();
        for parent in level {
            for item in new.contents.remove(&parent.item.entry.current).unwrap_or_default() {
                // A directory is worth its place only if its own names fit too.
                let needed = 1 + new.contents.get(&item.entry.current).map_or(0, Vec::len);
                if needed <= room {
                    room -= needed;
                    candidates.push((parent, item));
                } else if is_directory(&item) {
                    new.tops.push(item);
                }
            }
        }
        let involved: BTreeSet<u64> = candidates
            .iter()
            .flat_map(|(_, item)| [item.key.directory, item.entry.current])
            .collect();
        let nodes = self.view.nodes(involved).await?;
        let mut next = Vec::new();
        for (parent, item) in candidates {
            if let Some(directory) = nodes.get(&item.key.directory)
                && let Some(file) = nodes.get(&item.entry.current)
                && parent.is_built(Some(directory))
                && is_buildable(&item, &file.inode)
                && admits(&directory.inode, &file.inode)
            {
                let place = SubtreePlace {
                    nonce: parent.place.nonce,
                    directory: directory.backing().cloned(),
                    name: item.key.name.clone(),
                };
                next.push(Planned { item, place });
            } else if is_directory(&item) {
                new.tops.push(item);
            }
        }
        Ok(next)
    }

    /// Steps 2 to 5.
    async fn publish_group(&self, group: &mut Group) -> Result<(), Failure> {
        let inodes: BTreeSet<u64> = group.remaining().map(|name| name.item.entry.current).collect();
        let nodes = self.view.nodes(inodes).await?;
        group.give_up_unless(|name| name.is_built(nodes.get(&name.item.entry.current)));

        let intents =
            group.contents(|entry| Entry { intent: entry.current, is_in_doubt: true, ..entry });
        let refused = self.log(intents).await?;
        group.give_up_unless(|name| !refused.contains(&name.item.partition));

        self.complete_subtrees.replace(group.tops().map(|top| top.place.nonce).collect());
        let tops = group.tops().map(|top| top.item.clone()).collect();
        let placed = Box::pin(Batch::reconcile(self, tops)).await;
        self.complete_subtrees.take();
        let placed = placed?;
        group.give_up_unless(|name| {
            name.place.directory.is_some() || placed.contains(&name.item.key)
        });

        let published = group.contents(|entry| Entry { published: entry.current, ..entry });
        let refused = self.log(published.clone()).await?;
        let logged = published.iter().filter(|item| !refused.contains(&item.partition));
        self.pass.count(logged.count() as u64, 0);
        let directories = published.iter().filter(|item| is_directory(item));
        let directories: Vec<u64> = directories.map(|item| item.entry.current).collect();
        for some in directories.chunks(BATCH_ENTRIES) {
            self.complete(some.to_vec(), Check::Never).await?;
        }
        Ok(())
    }

    /// Gives those prepared directories new backing files that are in a subtree which was given up.
    /// Returns true if `survey` is outdated afterwards.
    pub async fn leave_subtrees(&self, survey: &Survey, prepared: &mut Prepared) -> bool {
        let leave = async |inode: u64| {
            let Some(node) = survey.loaded(inode) else { return Ok(false) };
            let nonce = self.view.subtree_of(&node).await?;
            let Some(nonce) =
                nonce.filter(|nonce| !self.complete_subtrees.borrow().contains(nonce))
            else {
                return Ok(false);
            };
            self.pass.left_subtrees.borrow_mut().insert(nonce);
            self.view.call_file(inode, FileAction::LeaveSubtree(nonce)).await.map(|_| true)
        };
        let results: Vec<Result<bool, Failure>> =
            stream::iter(prepared.keys().copied()).map(leave).buffered(IN_FLIGHT).collect().await;
        let is_outdated = results.iter().any(|result| *result != Ok(false));
        for (verdict, result) in prepared.values_mut().zip(results) {
            if let Err(failure) = result {
                *verdict = Err(failure);
            }
        }
        is_outdated
    }
}
