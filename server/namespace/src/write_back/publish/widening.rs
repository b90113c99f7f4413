//! Gives directories wider modes, once that reveals no outdated file.

use std::cell::Cell;
use std::collections::BTreeSet;

use bb_proto::Failure;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::round::Round;
use crate::write_back::messages::{Check, Prepare, Selection};
use crate::write_back::permissions::needs_restriction;
use crate::write_back::scans::IN_FLIGHT;
use crate::write_back::survey::{Survey, Trace};

impl Round<'_> {
    /// Publishes all narrower modes. Returns false if a file must first be repaired.
    async fn restrict_changed(&self) -> Result<bool, Failure> {
        let is_done = Cell::new(true);
        self.view
            .scan(Selection::Changed, &[], async |page| {
                stream::iter(&page.inodes)
                    .map(|inode| self.view.restrict(*inode))
                    .buffer_unordered(IN_FLIGHT)
                    .try_collect::<()>()
                    .await?;
                for (number, node) in self.view.nodes(page.inodes).await? {
                    let needs_fork =
                        node.inode.former().is_some() || needs_restriction(&node.inode);
                    if needs_fork && self.retries(&self.request_repair([number])) {
                        is_done.set(false);
                    }
                }
                Ok(())
            })
            .await?;
        Ok(is_done.get())
    }

    /// Why a directory is still in a more public place than in the tree, if it is.
    async fn obstacle_above(
        &self,
        survey: &Survey,
        directory: u64,
    ) -> Result<Option<Failure>, Failure> {
        let Some((node, spot)) =
            survey.node(directory).await?.zip(survey.spot_of_directory(directory).await?)
        else {
            return Ok(None);
        };
        if survey.is_safe(spot.directory, node.inode.parent).await? {
            return Ok(None);
        }
        let lineage = self.lineage(survey, [directory].into(), &mut BTreeSet::new()).await?;
        let failed =
            lineage.iter().find_map(|item| self.pass.failed.borrow().get(&item.key).cloned());
        Ok(Some(failed.unwrap_or_else(|| self.request_repair([directory]))))
    }

    /// A wider mode must not reveal a file that was removed, moved away or closed before it.
    pub async fn widen(&self) -> Result<(), Failure> {
        let view = self.view;
        self.complete(self.agenda.widens.iter().copied().collect(), Check::BeforeChange).await?;
        let withheld = self.withheld.take();
        if withheld.is_empty() {
            return Ok(());
        }
        if !self.restrict_changed().await? {
            self.again().widens.extend(withheld.keys());
            return Ok(());
        }
        let survey = view.survey();
        let mut widens = withheld.clone();
        for directory in withheld.keys().copied() {
            if let Some(failure) = self.obstacle_above(&survey, directory).await? {
                widens.remove(&directory);
                self.fail_inode(directory, failure).await?;
            }
        }
        for item in view.collect(Selection::Outdated, &[]).await?.items {
            if item.occupants().all(|inode| inode == item.entry.current) {
                continue;
            }
            let Trace::Visible(chain) = survey.trace(item.key.directory).await? else { continue };
            for blocked in chain.into_keys().filter(|directory| withheld.contains_key(directory)) {
                widens.remove(&blocked);
                let failure = self.pass.failed.borrow().get(&item.key).cloned();
                if let Some(failure) = failure {
                    self.fail_inode(blocked, failure).await?;
                } else {
                    self.again().clears.insert(item.key.directory);
                    self.again().widens.insert(blocked);
                }
            }
        }
        let inodes = widens.keys().copied().collect();
        self.prepare_or_fail(Prepare { inodes, completes: true, widens, ..Prepare::default() })
            .await?;
        for changed_again in self.withheld.take().into_keys() {
            self.again().widens.insert(changed_again);
        }
        Ok(())
    }
}
