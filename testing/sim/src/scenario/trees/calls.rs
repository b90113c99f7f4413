//! Runs one call by path or by handle, and checks its result and the file's data.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bb_client::{AttributeChanges, Client, DirectoryCursor, Entry, Error, File, Handle, Place};
use bb_proto::Fid;
use bb_proto::meta::{Attributes, Credentials, DirEntry, Residency};
use bb_runtime::sync::Semaphore;
use libc::{O_CREAT, O_EXCL, O_RDONLY, O_WRONLY};

use super::Race;
use crate::check::linearizable::{Call, Location, Op, ROOT, Reply};
use crate::check::model::{Moment, fill_pattern};
use crate::workload::{errno_name, run_to_end};
use crate::world::{ClientProcess, client_options};

/// Files stay below this size. The larger ones are not inline.
const FILE_BYTES: u16 = 24_000;

pub fn as_user(client: &Client, uid: u32) -> Client {
    client.acting_as(Credentials { uid, gid: uid, groups: Vec::new(), umask: 0 })
}

/// A client process that serves several users, as a mount does.
pub struct Caller {
    pub race: Rc<Race>,
    pub process: Rc<ClientProcess>,
    /// Whether it uses the handles that it has found.
    pub uses_handles: bool,
    /// By user and path. Like an open directory, a handle stays in use after a rename.
    handles: RefCell<BTreeMap<(u32, &'static str), Handle>>,
    /// A deferred create takes all of it, because its process sees the file before the servers do.
    turns: Semaphore,
}

/// A file as a call names it.
struct Operand {
    path: &'static str,
    base: Option<Handle>,
    location: Location,
}

impl Operand {
    fn place(&self) -> Place<'_> {
        match (&self.base, self.location.names.last()) {
            (None, _) => Place::Path(self.path.as_bytes()),
            (Some(base), Some(name)) => Place::Name(base, name.as_bytes()),
            (Some(base), None) => Place::Handle(base),
        }
    }
}

/// The part of a result that the model of file contents checks.
enum Data {
    None,
    Size(u64),
    Open(Box<File>),
}

impl Caller {
    pub async fn connect(race: &Rc<Race>) -> Result<Self, String> {
        let process = race.ctx.world.connect(client_options(race.ctx.rt(), false)).await?;
        Ok(Self {
            race: race.clone(),
            process,
            uses_handles: true,
            handles: RefCell::default(),
            turns: Semaphore::new(2),
        })
    }

    /// Runs a call. An open includes a read or write, and the close.
    pub async fn call(&self, uid: u32, op: Op<&'static str>, path: &'static str) {
        let (race, ctx, actor) = (&self.race, &self.race.ctx, self.process.actor);
        let may_defer = race.names.is_some() && matches!(op, Op::Create { exclusive: false });
        let turn = self.turns.acquire(1 + u64::from(may_defer)).await;
        let (at, mut to) = (self.operand(uid, path, op.changes_entry()), None);
        let op = op.map(|path| to.insert(self.operand(uid, path, true)).location.clone());
        let began = race.history.borrow().states.len() - 1;
        let call = Call { uid, op: op.clone(), at: at.location.clone(), began };
        let number = race.checker.borrow_mut().begin(call.clone());
        ctx.log_event(|| format!("c{} call {number}: {call:?}", actor.0));
        let (fresh, time) = (ctx.next_moment(), ctx.rt().now());
        let stable =
            ctx.world.map().filter(|_| op.is_change() && ctx.world.health_problems().is_empty());
        let result = Box::pin(self.send(uid, &op, &at, to.as_ref().unwrap_or(&at).place())).await;
        let is_new = |file: &File| {
            let id = self.id_of(file.fid());
            !race.history.borrow().states.last().is_some_and(|state| state.contains_key(&id))
        };
        let (reply, data) = match result {
            Ok((_, Data::Open(file))) if may_defer && is_new(&file) => {
                ctx.count("create", "deferred");
                match Box::pin(self.write_deferred(*file, path)).await {
                    Ok(()) => (Reply::Done, Data::None),
                    // The lease has expired. The call stays in flight for the checker.
                    Err(_) if !race.is_calm() => return ctx.count("create", "failed at its close"),
                    Err(error) => {
                        return ctx.violation(format!("a deferred create failed: {error}"));
                    }
                }
            }
            // The stripes of a directory are listed one by one.
            Ok((Reply::Names(_), _))
                if race.names.is_some() && race.history.borrow().states.len() > began + 1 =>
            {
                (Reply::Done, Data::None)
            }
            Ok(result) => result,
            Err(error) if ctx.bfs_explains(time, &error) => {
                return ctx.count(op.name(), "fault of the backing file system");
            }
            Err(error) => {
                ctx.log_event(|| format!("c{} call {number} failed: {error}", actor.0));
                (Reply::Errno(error.errno()), Data::None)
            }
        };
        drop(turn);
        ctx.log_event(|| format!("c{} call {number} returned {reply:?}", actor.0));
        let is_stable = race.names.is_some()
            || stable.zip(ctx.world.map()).is_some_and(|(old, new)| {
                old.partitions == new.partitions && old.nodes == new.nodes
            });
        let checked = race.checker.borrow_mut().end(
            &race.history.borrow().states,
            number,
            &reply,
            !is_stable,
        );
        match (checked, data) {
            (Err(why), _) => ctx.violation(why),
            (Ok(_), Data::None) => {}
            (Ok(ids), Data::Size(size)) => self.check_size(&ids, fresh, size),
            (Ok(_), Data::Open(file)) => {
                let id = self.id_of(file.fid());
                let used = match op {
                    Op::OpenToRead => Box::pin(self.read(*file, id, fresh)).await,
                    _ => Box::pin(self.write(*file, id)).await,
                };
                if let Err(error) = used {
                    // A failover forgets the unlinks in flight, and a paused holder registers its
                    // opens too late.
                    let may_be_gone = self.is_deleted(id) && !race.is_calm();
                    ctx.failed("I/O", actor, time, &error, may_be_gone);
                }
            }
        }
        // Every request takes virtual time.
        let is_hit = ctx.rt().now() == time;
        race.hits.set(race.hits.get() + u64::from(is_hit));
        let how = match reply {
            Reply::Errno(_) if is_hit => "error from the cache",
            Reply::Errno(errno) => errno_name(errno),
            _ if is_hit => "ok from the cache",
            _ => "ok",
        };
        ctx.count(op.name(), how);
        if let (Reply::Errno(libc::ESTALE), Some(base)) = (reply, at.base) {
            self.handles.borrow_mut().retain(|_, handle| handle.fid() != base.fid());
        }
    }

    fn is_deleted(&self, id: u64) -> bool {
        self.race
            .history
            .borrow()
            .states
            .last()
            .is_some_and(|state| state.get(&id).is_none_or(|it| it.links == 0))
    }

    /// The id of a file in the checker and in the model of contents.
    fn id_of(&self, fid: Fid) -> u64 {
        let id = match &self.race.names {
            Some(names) => names.id_of(fid),
            None => *self.race.history.borrow().ids.get(&fid).expect("a client got an unknown FID"),
        };
        self.add_to_model(id);
        id
    }

    fn add_to_model(&self, id: u64) {
        let mut model = self.race.ctx.model.borrow_mut();
        if !model.files().contains(&id) {
            model.create(id);
        }
    }

    fn operand(&self, uid: u32, path: &'static str, needs_name: bool) -> Operand {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        let (base, names) = match self.race.ctx.world.draw(6) {
            0 if !needs_name => (Some(path), Vec::new()),
            0..=2 => (Some(parent), vec![name]),
            _ => (None, Vec::new()),
        };
        let base = base.and_then(|base| self.handles.borrow().get(&(uid, base)).cloned());
        let location = match &base {
            Some(base) => Location { start: self.id_of(base.fid()), names },
            None => Location { start: ROOT, names: path.split('/').skip(1).collect() },
        };
        Operand { path, base, location }
    }

    async fn send(
        &self,
        uid: u32,
        op: &Op,
        at: &Operand,
        to: Place<'_>,
    ) -> Result<(Reply, Data), Error> {
        let (client, place, path) =
            (as_user(&self.process.client, uid), at.place(), at.path.as_bytes());
        // The C API has methods of its own, which take only paths.
        let is_plain = !self.uses_handles || at.base.is_none() && self.race.ctx.world.one_in(2);
        let keep = |entry: &Entry| {
            if self.uses_handles {
                self.handles.borrow_mut().insert((uid, at.path), entry.handle.clone());
            }
            self.id_of(entry.handle.fid())
        };
        let open = async |flags| {
            let file = match is_plain {
                true => client.open(path, flags, 0o666).await?,
                false => client.open_at(place, flags, 0o666).await?.0,
            };
            Ok((Reply::Object(self.id_of(file.fid())), Data::Open(Box::new(file))))
        };
        match *op {
            Op::Stat if is_plain => return Ok(attributes(None, &client.stat(path).await?)),
            Op::Stat => {
                let entry = client.with_xattr_names().lookup(place).await?;
                return Ok(attributes(Some(keep(&entry)), &entry.attributes));
            }
            Op::List if is_plain => return Ok(names(&client.readdir(path).await?)),
            Op::List => {
                return Ok(names(
                    &client.read_directory(place, &mut DirectoryCursor::default()).await?,
                ));
            }
            Op::OpenToRead => return open(O_RDONLY).await,
            Op::OpenToWrite => return open(O_WRONLY).await,
            Op::Create { exclusive: false } => return open(O_WRONLY | O_CREAT).await,
            Op::Create { exclusive: true } => return open(O_WRONLY | O_CREAT | O_EXCL).await,
            Op::Mkdir => {
                return Ok((
                    Reply::Object(keep(&client.mkdir_at(place, 0o777).await?)),
                    Data::None,
                ));
            }
            Op::Access(mask) if is_plain => client.access(path, mask).await?,
            Op::Access(mask) => client.access_at(place, mask).await?,
            Op::Unlink if is_plain => client.unlink(path).await?,
            Op::Unlink => client.unlink_at(place).await?,
            Op::Rmdir => client.rmdir_at(place).await?,
            Op::Chmod(mode) if is_plain => client.chmod(path, mode).await?,
            Op::Chmod(mode) => {
                let changes = AttributeChanges { mode: Some(mode), ..AttributeChanges::default() };
                client.set_attributes(place, changes).await?;
            }
            Op::Link(_) => drop(client.link(place, to).await?),
            Op::Rename { exchange, .. } => {
                client
                    .rename_at(place, to, if exchange { libc::RENAME_EXCHANGE } else { 0 })
                    .await?;
            }
        }
        Ok((Reply::Done, Data::None))
    }

    fn is_predictable(&self, id: u64) -> bool {
        self.race.names.as_ref().is_none_or(|names| !names.unpredictable.borrow().contains(&id))
    }

    async fn write_deferred(&self, file: File, path: &'static str) -> Result<(), Error> {
        let (id, name) = (self.id_of(file.fid()), path.rsplit('/').next().unwrap_or(path));
        let create = self.race.names.as_ref().map(|names| names.defer(id, name));
        self.write(file, id).await?;
        create.inspect(|create| create.has_arrived.set(true));
        Ok(())
    }

    /// The size must suit one of the files that the stat may have found.
    fn check_size(&self, ids: &BTreeSet<u64>, fresh: Moment, size: u64) {
        let (ctx, actor) = (&self.race.ctx, self.process.actor);
        let check = |id: &u64| {
            self.add_to_model(*id);
            ctx.model.borrow().check_size(*id, actor, fresh, fresh, size)
        };
        if ids.iter().all(|id| self.is_predictable(*id)) {
            ctx.record_check(
                "stat",
                actor,
                ids.iter().map(check).reduce(Result::or).unwrap_or(Ok(())),
            );
        }
    }

    async fn read(&self, file: File, id: u64, fresh: Moment) -> Result<(), Error> {
        let (ctx, actor) = (&self.race.ctx, self.process.actor);
        self.linger().await;
        let mut bytes = vec![0xEE; FILE_BYTES.into()];
        let len = file.pread(&mut bytes, 0).await?;
        ctx.log_event(|| format!("c{} read {len} bytes of #{id}", actor.0));
        let size = ctx.model.borrow().check_size(id, actor, fresh, fresh, len as u64);
        let data = ctx.model.borrow().check_read(id, actor, fresh, fresh, 0, &bytes[..len]);
        if self.is_predictable(id) {
            ctx.record_check("read", actor, size.and(data));
        }
        if ctx.remaining.get() > 0 && ctx.world.one_in(30) {
            let began = ctx.rt().now();
            match run_to_end(&file, Residency::Sync).await {
                Err(error)
                    if self.race.names.is_some()
                        && super::publishing::may_fail(ctx, began, &error) => {}
                result => drop(result?),
            }
        }
        file.close().await
    }

    async fn write(&self, file: File, id: u64) -> Result<(), Error> {
        let (ctx, actor) = (&self.race.ctx, self.process.actor);
        self.linger().await;
        if ctx.world.one_in(4) {
            let truncate = ctx.model.borrow_mut().begin_truncate(id, actor, 0);
            file.truncate(0).await?;
            ctx.model.borrow_mut().durable(id, truncate);
        }
        let len =
            1 + ctx.world.draw(if ctx.world.one_in(4) { u64::from(FILE_BYTES) - 1 } else { 500 });
        let write = ctx.model.borrow_mut().begin_write(id, actor, 0, len);
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
        fill_pattern(write, 0, &mut bytes);
        file.pwrite(&bytes, 0).await?;
        file.close().await?;
        ctx.model.borrow_mut().durable(id, write);
        ctx.log_event(|| format!("c{} wrote {len} bytes to #{id} as {write:?}", actor.0));
        Ok(())
    }

    /// During the race, keeps some files open while other clients change them.
    async fn linger(&self) {
        let ctx = &self.race.ctx;
        if ctx.remaining.get() > 0 && ctx.world.one_in(8) {
            ctx.world.sleep_up_to(Duration::from_millis(600)).await;
        }
    }
}

fn attributes(id: Option<u64>, attributes: &Attributes) -> (Reply, Data) {
    let Attributes { inode, mode, links, size, .. } = *attributes;
    // The simulated backing file system does not count subdirectories.
    let links = if mode & libc::S_IFMT == libc::S_IFDIR { links.min(2) } else { links };
    let data = if mode & libc::S_IFMT == libc::S_IFREG { Data::Size(size) } else { Data::None };
    (Reply::Attributes { id, inode, mode, links }, data)
}

fn names(entries: &[DirEntry]) -> (Reply, Data) {
    let names = entries.iter().map(|entry| (entry.name.escape_ascii().to_string(), entry.inode));
    (Reply::Names(names.collect()), Data::None)
}
