//! Namespace operations.

use std::cell::Cell;
use std::rc::Rc;

use super::driver::{OpenHandle, Worker};
use super::names::NameGuard;
use crate::bfs::BfsFault;

impl Worker {
    fn pick<T: Copy>(&self, from: &[T]) -> T {
        from[usize::try_from(self.draw(from.len() as u64)).unwrap_or(0)]
    }

    pub(super) async fn namespace_operation(&self) {
        match self.draw(100) {
            0..=29 => self.open_random().await,
            30..=44 => self.stat().await,
            45..=56 => self.unlink().await,
            57..=71 => self.rename().await,
            72..=81 => self.mkdir().await,
            82..=90 => self.rmdir().await,
            _ => self.readdir().await,
        }
    }

    /// Opens a random name, creating the file if it does not exist.
    pub(super) async fn open_random(&self) {
        let index = self.pick(&self.ctx.names.usable_by(self.host));
        let known = self.ctx.names.get(index);
        let flags = match self.draw(8) {
            0 => libc::O_RDONLY,
            1 => libc::O_WRONLY,
            _ => libc::O_RDWR,
        };
        match known.file {
            Some(id) if self.draw(12) == 0 => self.open_exclusively(index, &known.path, id).await,
            Some(id) => {
                let Some(guard) = self.ctx.names.lock_shared(index) else { return };
                let truncates = flags != libc::O_RDONLY && self.draw(12) == 0;
                let more = if truncates { libc::O_TRUNC } else { 0 };
                self.open_existing(guard, &known.path, id, flags | more).await;
            }
            None => {
                let Some(guard) = self.ctx.names.lock_exclusive(&[index]) else { return };
                self.create(guard, index, &known.path).await;
            }
        }
    }

    async fn open_existing(&self, guard: NameGuard, path: &str, id: u64, flags: i32) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let truncate = (flags & libc::O_TRUNC != 0)
            .then(|| ctx.model.borrow_mut().begin_truncate(id, actor, 0));
        let fresh = ctx.next_moment();
        // O_CREAT has no effect on an existing file.
        let create = if self.draw(3) == 0 { libc::O_CREAT } else { 0 };
        let guard = if create == 0 { guard } else { guard.may_create() };
        ctx.log_event(|| format!("c{} open {path} (f{id}) {flags:#o} as {truncate:?}", actor.0));
        match self.process.client.open(path.as_bytes(), flags | create, 0o644).await {
            Ok(file) => {
                ctx.count("open", "ok");
                ctx.log_event(|| format!("c{} open {path} (f{id}) ok: {}", actor.0, file.fid()));
                if let Some(truncate) = truncate {
                    ctx.model.borrow_mut().durable(id, truncate);
                }
                self.add_handle(id, file, flags, fresh);
                guard.done();
            }
            Err(error) => {
                self.failed("open", &error, false);
                if create == 0 {
                    guard.done();
                }
            }
        }
    }

    fn add_handle(
        &self,
        id: u64,
        file: bb_client::File,
        flags: i32,
        fresh: crate::check::model::Moment,
    ) {
        let opened = self.ctx.next_moment();
        let handle =
            OpenHandle { id, file, flags, opened, fresh: Cell::new(fresh), fresh_size: fresh };
        self.handles.borrow_mut().push(Rc::new(handle));
    }

    async fn create(&self, guard: NameGuard, index: usize, path: &str) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let exclusive = if self.draw(2) == 0 { libc::O_EXCL } else { 0 };
        let flags = libc::O_RDWR | libc::O_CREAT | exclusive;
        let id = ctx.new_file();
        ctx.model.borrow_mut().create(id);
        let fresh = ctx.next_moment();
        ctx.log_event(|| format!("c{} create {path} as f{id} {flags:#o}", actor.0));
        match self.process.client.open(path.as_bytes(), flags, 0o644).await {
            Ok(file) => {
                ctx.count("create", "ok");
                ctx.log_event(|| format!("c{} create {path} as f{id} ok: {}", actor.0, file.fid()));
                ctx.names.set(index, Some(id));
                self.add_handle(id, file, flags, fresh);
                guard.done();
            }
            Err(error) => self.failed("create", &error, false),
        }
    }

    async fn open_exclusively(&self, index: usize, path: &str, id: u64) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        // This creates the file if its lookup is delayed until another client has unlinked the
        // name.
        let Some(guard) = ctx.names.lock_shared(index).map(NameGuard::may_create) else { return };
        ctx.log_event(|| format!("c{} create {path} (f{id}) exclusively", actor.0));
        let flags = libc::O_RDWR | libc::O_CREAT | libc::O_EXCL;
        // If a lookup missed the file and a reply was lost, the server can mistake the existing
        // file for one that this request created.
        let missed = || ctx.world.bfs.has_occurred(BfsFault::Race, self.begun());
        match self.process.client.open(path.as_bytes(), flags, 0o644).await {
            Ok(_) if missed() => ctx.count("create", "missed"),
            Ok(_) => ctx.violation(format!("exclusive create of existing file {path} succeeded")),
            Err(error) if error.errno() == libc::EEXIST => ctx.count("create", "EEXIST"),
            Err(error) => return self.failed("create", &error, false),
        }
        guard.done();
    }

    async fn stat(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let index = self.pick(&ctx.names.usable_by(self.host));
        let Some(guard) = ctx.names.lock_shared(index) else { return };
        let known = ctx.names.get(index);
        let requested = ctx.next_moment();
        match (self.process.client.stat(known.path.as_bytes()).await, known.file) {
            (Ok(attributes), Some(id)) => {
                ctx.count("stat", "ok");
                ctx.log_event(|| {
                    format!("c{} stat {} (f{id}): {}", actor.0, known.path, attributes.size)
                });
                let model = ctx.model.borrow();
                let checked = model.check_size(id, actor, requested, requested, attributes.size);
                drop(model);
                ctx.record_check("stat", actor, checked);
            }
            (Ok(_), None) => ctx.violation(format!("stat of nonexistent {} succeeded", known.path)),
            (Err(error), None) if error.errno() == libc::ENOENT => ctx.count("stat", "ENOENT"),
            (Err(error), _) => self.failed("stat", &error, false),
        }
        guard.done();
    }

    async fn unlink(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let index = self.pick(&ctx.names.usable_by(self.host));
        let Some(guard) = ctx.names.lock_exclusive(&[index]) else { return };
        let known = ctx.names.get(index);
        ctx.log_event(|| format!("c{} unlink {} ({:?})", actor.0, known.path, known.file));
        if let Some(id) = known.file {
            ctx.names.mark_unlinked(id);
        }
        match (self.process.client.unlink(known.path.as_bytes()).await, known.file) {
            (Ok(()), Some(_)) => {
                ctx.count("unlink", "ok");
                ctx.names.set(index, None);
                guard.done();
            }
            (Ok(()), None) => {
                ctx.violation(format!("unlink of nonexistent {} succeeded", known.path));
            }
            (Err(error), None) if error.errno() == libc::ENOENT => {
                ctx.count("unlink", "ENOENT");
                guard.done();
            }
            (Err(error), _) => self.failed("unlink", &error, false),
        }
    }

    async fn rename(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let mine = ctx.names.usable_by(self.host);
        let (from, to) = (self.pick(&mine), self.pick(&mine));
        if from == to {
            return;
        }
        let (a, b) = (ctx.names.get(from), ctx.names.get(to));
        if a.owner != b.owner {
            return;
        }
        let Some(guard) = ctx.names.lock_exclusive(&[from, to]) else { return };
        let no_replace = self.draw(4) == 0 && !ctx.world.bfs.personality().lacks_rename_flags;
        let flags = if no_replace { libc::RENAME_NOREPLACE } else { 0 };
        ctx.log_event(|| {
            let (x, y) = (a.file, b.file);
            format!(
                "c{} rename {} ({x:?}) to {} ({y:?}) noreplace {no_replace}",
                actor.0, a.path, b.path
            )
        });
        if let (Some(_), Some(victim), false) = (a.file, b.file, no_replace) {
            ctx.names.mark_unlinked(victim);
        }
        let client = &self.process.client;
        let result = client.rename(a.path.as_bytes(), b.path.as_bytes(), flags).await;
        ctx.log_event(|| format!("c{} rename {}: {result:?}", actor.0, a.path));
        match result {
            Ok(()) if a.file.is_some() && !(no_replace && b.file.is_some()) => {
                ctx.count("rename", "ok");
                ctx.names.set(to, a.file);
                ctx.names.set(from, None);
                guard.done();
            }
            Ok(()) => ctx.violation(format!("rename {} to {} succeeded", a.path, b.path)),
            Err(error) if error.errno() == libc::ENOENT && a.file.is_none() => {
                ctx.count("rename", "ENOENT");
                guard.done();
            }
            Err(error) if error.errno() == libc::EEXIST && no_replace && b.file.is_some() => {
                ctx.count("rename", "EEXIST");
                guard.done();
            }
            Err(error) => self.failed("rename", &error, false),
        }
    }

    async fn mkdir(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let index = self.pick(&ctx.dirs.usable_by(self.host));
        let Some(guard) = ctx.dirs.lock_exclusive(&[index]) else { return };
        let known = ctx.dirs.get(index);
        ctx.log_event(|| format!("c{} mkdir {} ({:?})", actor.0, known.path, known.file));
        match (self.process.client.mkdir(known.path.as_bytes(), 0o755).await, known.file) {
            (Ok(()), None) => {
                ctx.count("mkdir", "ok");
                ctx.dirs.set(index, Some(0));
                guard.done();
            }
            (Ok(()), Some(_)) => ctx.violation(format!("mkdir {} succeeded twice", known.path)),
            (Err(error), Some(_)) if error.errno() == libc::EEXIST => {
                ctx.count("mkdir", "EEXIST");
                guard.done();
            }
            (Err(error), _) => self.failed("mkdir", &error, false),
        }
    }

    async fn rmdir(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let index = self.pick(&ctx.dirs.usable_by(self.host));
        let Some(guard) = ctx.dirs.lock_exclusive(&[index]) else { return };
        let known = ctx.dirs.get(index);
        ctx.log_event(|| format!("c{} rmdir {} ({:?})", actor.0, known.path, known.file));
        match (self.process.client.rmdir(known.path.as_bytes()).await, known.file) {
            (Ok(()), Some(_)) => {
                ctx.count("rmdir", "ok");
                ctx.dirs.set(index, None);
                guard.done();
            }
            (Ok(()), None) => ctx.violation(format!("rmdir {} succeeded twice", known.path)),
            (Err(error), None) if error.errno() == libc::ENOENT => {
                ctx.count("rmdir", "ENOENT");
                guard.done();
            }
            (Err(error), _) => self.failed("rmdir", &error, false),
        }
    }

    /// Checks that every name that did not change during the listing is listed exactly if it
    /// exists.
    async fn readdir(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let known = |all: &super::Names| -> Vec<super::NameEntry> {
            (0..all.len()).map(|at| all.get(at)).collect()
        };
        let outages = || ctx.world.tally.borrow().unmounts;
        let (before, outages_before) = ((known(&ctx.names), known(&ctx.dirs)), outages());
        let entries = match self.process.client.readdir(b"/").await {
            Ok(entries) => entries,
            Err(error) => return self.failed("readdir", &error, false),
        };
        ctx.count("readdir", "ok");
        let remounted = ctx.world.bfs.has_occurred(BfsFault::Remounted, self.begun());
        if remounted || outages() != outages_before {
            // The file system may have been unmounted for the listing and mounted again for the
            // check.
            return;
        }
        let after = (known(&ctx.names), known(&ctx.dirs));
        let pairs = before.0.iter().zip(&after.0).chain(before.1.iter().zip(&after.1));
        for (old, new) in pairs {
            // Skip names that changed or are being changed.
            let listed = entries.iter().any(|e| e.name == old.path.as_bytes()[1..]);
            if old.version == new.version
                && !old.is_locked()
                && old.path == new.path
                && listed != new.file.is_some()
            {
                ctx.violation(format!(
                    "readdir by client {}: {} listed: {listed}, known: {:?}",
                    actor.0, new.path, new.file
                ));
                return;
            }
        }
    }
}
