//! Decides whether the manual (mount.md, preload.md and posix.md) promises the result of a step.
//!
//! The model predicts no results: the kernel supplies them. It only tracks enough to reject steps
//! whose outcome may differ from the kernel's. On a single mount it rejects next to nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::program::{
    ACCESSES, APPEND, CLOEXEC, CREAT, ENDINGS, EXCL, FILE_BYTES_MAX, MODES, NAMES, Op, PROCESSES,
    RACE_RECORDS, READS, Step, TRUNC, ZEROINGS,
};
use crate::visibility::{ALL, Change, Client, History, Kind, SIZE, View};

/// The indices of the two names in a directory.
const IN_DIRECTORY: [usize; 2] = [3, 4];

/// True while the mounts work as before Linux 6.6.
pub static IMITATES_OLD_KERNEL: AtomicBool = AtomicBool::new(false);

static IS_OLD_KERNEL: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("a release");
    release.split('.').map_while(|part| part.parse::<u32>().ok()).lt([6, 6])
});

pub fn is_old_kernel() -> bool {
    *IS_OLD_KERNEL || IMITATES_OLD_KERNEL.load(Ordering::Relaxed)
}

#[derive(Clone, Default)]
struct File {
    history: History,
    /// The process that holds the lock.
    locker: Option<usize>,
    /// File systems differ in when a store, or a truncate to the same size, sets the mtime.
    has_vague_mtime: bool,
    /// It was opened with `O_TMPFILE`, and has had no name yet.
    is_temporary: bool,
}

#[derive(Clone, Copy)]
struct Description {
    file: usize,
    reads: bool,
    writes: bool,
    appends: bool,
    /// Before Linux 6.6, an open with `O_APPEND` allows no shared mapping.
    can_share: bool,
    /// `None` after an append by a client that need not know the size.
    offset: Option<usize>,
}

#[derive(Clone, Copy)]
struct Descriptor {
    description: usize,
    closes_on_exec: bool,
}

#[derive(Clone)]
struct Mapping {
    description: usize,
    is_writable: bool,
    /// The indices of the changes that it had to show when it was made or inherited.
    initial: BTreeSet<usize>,
    /// True if the process could open the file on the mount when it made the mapping.
    is_on_mount: bool,
}

#[derive(Clone)]
struct Process {
    client: Client,
    /// The mount that serves its mappings.
    mount: Option<usize>,
    descriptors: BTreeMap<usize, Descriptor>,
    mappings: BTreeMap<usize, Mapping>,
    is_root: bool,
    has_position: bool,
    has_listed: bool,
    /// After a listing, attributes by name may lack the changes of other processes.
    has_old_attributes: bool,
}

impl Process {
    fn is_preloaded(&self) -> bool {
        matches!(self.client, Client::Process(_))
    }
}

#[derive(Clone, Default)]
pub struct Model {
    names: [Option<usize>; NAMES.len()],
    is_directory_moved: bool,
    files: Vec<File>,
    descriptions: Vec<Description>,
    processes: BTreeMap<usize, Process>,
    clients: usize,
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// The steps of `program` that are valid and have a promised result.
pub fn promised(program: &[Step]) -> Vec<Step> {
    let mut model = Model::default();
    program.iter().copied().filter(|step| model.admit(step)).collect()
}

/// The steps that end all processes of `program`, and compare every file on the backing file system
/// and, before and after a purge, in the buffer.
pub fn epilogue(program: &[Step]) -> Vec<Step> {
    let mut steps = program.to_vec();
    steps.extend((0..PROCESSES.len()).map(|process| Step::new(Op::End, &[process])));
    steps.push(Step::new(Op::Start, &[0]));
    for name in 0..NAMES.len() {
        let (cat, purge) = (Step::new(Op::Cat, &[0, name]), Step::new(Op::Purge, &[name, 1]));
        steps.extend([
            Step::new(Op::Settle, &[name]),
            Step::new(Op::Stat, &[0, name]),
            cat,
            Step::new(Op::Backing, &[name]),
            purge,
            cat,
        ]);
    }
    steps.push(Step::new(Op::List, &[0]));
    promised(&steps).split_off(promised(program).len())
}

impl Model {
    /// Takes the step and returns true, if it is valid and its result is promised.
    pub fn admit(&mut self, step: &Step) -> bool {
        let mut next = self.clone();
        let is_admitted = next.take(step).is_some()
            && next.files.iter().all(|file| file.history.size <= FILE_BYTES_MAX);
        if is_admitted {
            *self = next;
        }
        is_admitted
    }

    fn take(&mut self, step: &Step) -> Option<()> {
        let [p, access, ..] = step.arguments;
        for (index, process) in &mut self.processes {
            let is_own = step.op.has_process() && *index == p && step.op != Op::Race;
            process.has_old_attributes |= process.has_listed && !is_own;
        }
        match step.op {
            Op::LowThresholds => Some(()),
            Op::Start => self.start(p, access),
            op if !op.has_process() => self.on_cluster(step),
            op if !self.processes.get(&p)?.is_root && op.has_name() => None,
            op if op.has_descriptor() => self.on_descriptor(step),
            op if op.has_name() => self.on_name(step),
            Op::Store | Op::Load | Op::Msync | Op::Unmap => self.on_mapping(step),
            _ => self.on_process(step),
        }
    }

    fn new_client(&mut self) -> Client {
        self.clients += 1;
        Client::Process(self.clients)
    }

    fn start(&mut self, p: usize, access: usize) -> Option<()> {
        let (client, mount) = match ACCESSES[access] {
            "preload" => (self.new_client(), None),
            "preload+mount" => (self.new_client(), Some(0)),
            _ => (Client::Mount(access), Some(access)),
        };
        let process = Process {
            client,
            mount,
            descriptors: BTreeMap::new(),
            mappings: BTreeMap::new(),
            is_root: true,
            has_position: false,
            has_listed: false,
            has_old_attributes: false,
        };
        require(self.processes.insert(p, process).is_none())
    }

    fn view(&self, p: usize, fd: usize) -> Option<View> {
        let process = self.processes.get(&p)?;
        Some(View {
            client: process.client,
            description: process.descriptors.get(&fd)?.description,
        })
    }

    fn views(&self, p: usize) -> Vec<View> {
        self.processes[&p].descriptors.keys().filter_map(|fd| self.view(p, *fd)).collect()
    }

    fn file(&mut self, view: View) -> &mut File {
        &mut self.files[self.descriptions[view.description].file]
    }

    fn is_mapped_writable(&self, file: usize) -> bool {
        let mut all = self.processes.values().flat_map(|process| process.mappings.values());
        all.any(|map| map.is_writable && self.descriptions[map.description].file == file)
    }

    fn on_cluster(&mut self, step: &Step) -> Option<()> {
        let file = self.names[step.arguments[0]]?;
        let is_flushed = self.files[file].history.is_flushed();
        match step.op {
            Op::Evict | Op::Backing => require(is_flushed),
            Op::Settle => {
                self.files[file].history.flush(|_| true);
                require(!is_flushed && !self.is_mapped_writable(file))
            }
            op => require(op != Op::Discard),
        }
    }

    fn on_process(&mut self, step: &Step) -> Option<()> {
        let [p, argument, ..] = step.arguments;
        let process = self.processes.get_mut(&p)?;
        require(process.is_root || step.op == Op::End)?;
        match step.op {
            Op::Fork => self.fork(p, argument)?,
            Op::Spawn => self.fork(p, argument).and_then(|()| self.exec(argument))?,
            Op::Tmpfile => self.open_temporary(step)?,
            Op::Exec => self.exec(p)?,
            Op::End => self.end(p, ENDINGS[argument] == "SIGKILL")?,
            Op::Setuid => process.is_root = false,
            Op::MoveDirectory => {
                self.names.swap(IN_DIRECTORY[0], IN_DIRECTORY[1]);
                self.is_directory_moved ^= true;
            }
            Op::List => process.has_listed = true,
            Op::Telldir => {
                require(!process.has_position)?;
                (process.has_listed, process.has_position) = (true, true);
            }
            Op::Seekdir => require(std::mem::take(&mut process.has_position))?,
            op => unreachable!("{op:?}"),
        }
        Some(())
    }

    /// At a fork, exec or exit, a preloaded process sends its writes. The processes that share a
    /// description then see those that went through it.
    fn publish(&mut self, p: usize) {
        if !self.processes[&p].is_preloaded() {
            return;
        }
        let all: Vec<View> = self.processes.keys().flat_map(|other| self.views(*other)).collect();
        for own in self.views(p) {
            let history = &mut self.file(own).history;
            history.flush(|change| change.author == own);
            for other in all.iter().filter(|other| other.description == own.description) {
                history.reveal(*other, |change| change.author == own);
            }
        }
    }

    fn fork(&mut self, p: usize, new: usize) -> Option<()> {
        self.publish(p);
        let parent = self.processes[&p].clone();
        let client = if parent.is_preloaded() { self.new_client() } else { parent.client };
        let mut child = Process { client, has_position: false, ..parent };
        for view in self.views(p) {
            self.file(view).history.reveal(View { client, ..view }, |c| c.is_seen_by(view));
        }
        for mapping in child.mappings.values_mut() {
            mapping.initial = self.shown_by(p, mapping);
        }
        require(self.processes.insert(new, child).is_none())
    }

    /// The lock of a preloaded process outlasts an exec or SIGKILL for a while.
    fn require_no_lock(&self, p: usize) -> Option<()> {
        let has_lock = self.files.iter().any(|file| file.locker == Some(p));
        require(!(has_lock && self.processes[&p].is_preloaded()))
    }

    fn exec(&mut self, p: usize) -> Option<()> {
        self.require_no_lock(p)?;
        self.publish(p);
        let process = self.processes.get_mut(&p)?;
        process.mappings.clear();
        process.has_position = false;
        let closed = process.descriptors.clone().into_iter().filter(|(_, fd)| fd.closes_on_exec);
        closed.map(|(fd, _)| fd).try_for_each(|fd| self.close(p, fd))
    }

    fn end(&mut self, p: usize, is_killed: bool) -> Option<()> {
        let process = self.processes[&p].clone();
        if is_killed && process.is_preloaded() {
            self.require_no_lock(p)?;
            require(self.files.iter().all(|file| file.history.is_flushed_by(process.client)))?;
        } else {
            self.publish(p);
        }
        process.descriptors.keys().try_for_each(|fd| self.close(p, *fd))?;
        self.processes.remove(&p).map(drop)
    }

    fn close(&mut self, p: usize, fd: usize) -> Option<()> {
        let view = self.view(p, fd)?;
        self.file(view).history.flush(|change| change.author == view);
        self.file(view).locker.take_if(|locker| *locker == p);
        self.processes.get_mut(&p)?.descriptors.remove(&fd).map(drop)
    }

    fn has_directory(&self, name: usize) -> bool {
        name != IN_DIRECTORY[usize::from(!self.is_directory_moved)]
    }

    fn open(&mut self, step: &Step) -> Option<()> {
        let [p, fd, name, mode, flags, _] = step.arguments;
        let has = |flag| flags & flag != 0;
        let (reads, writes) = (MODES[mode] != "wronly", MODES[mode] != "rdonly");
        // POSIX leaves the last two combinations undefined.
        require(
            self.view(p, fd).is_none() && (writes || !has(TRUNC)) && (has(CREAT) || !has(EXCL)),
        )?;
        let file = match self.names[name] {
            Some(file) if !has(EXCL) => file,
            None if has(CREAT) && self.has_directory(name) => {
                self.files.push(File::default());
                *self.names[name].insert(self.files.len() - 1)
            }
            _ => return Some(()),
        };
        let descriptor =
            Descriptor { description: self.descriptions.len(), closes_on_exec: has(CLOEXEC) };
        self.descriptions.push(Description {
            file,
            reads,
            writes,
            appends: has(APPEND),
            can_share: !(has(APPEND) && is_old_kernel()),
            offset: Some(0),
        });
        self.processes.get_mut(&p)?.descriptors.insert(fd, descriptor);
        let view = self.view(p, fd)?;
        self.files[file].history.reveal(view, |_| true);
        if has(TRUNC) { self.resize(file, view, 0) } else { Some(()) }
    }

    fn open_temporary(&mut self, step: &Step) -> Option<()> {
        let [p, fd, mode, ..] = step.arguments;
        let descriptor = Descriptor { description: self.descriptions.len(), closes_on_exec: false };
        self.descriptions.push(Description {
            file: self.files.len(),
            reads: mode == 1,
            writes: true,
            appends: false,
            can_share: true,
            offset: Some(0),
        });
        self.files.push(File { is_temporary: true, ..File::default() });
        require(self.processes.get_mut(&p)?.descriptors.insert(fd, descriptor).is_none())
    }

    fn link_descriptor(&mut self, view: View, name: usize) -> Option<()> {
        let index = self.descriptions[view.description].file;
        require(self.files[index].is_temporary || self.names.contains(&Some(index)))?;
        if self.names[name].is_none() && self.has_directory(name) {
            self.names[name] = Some(index);
            self.files[index].is_temporary = false;
            self.files[index].history.flush(|change| {
                change.author.client == view.client && !matches!(change.kind, Kind::Store(_))
            });
        }
        Some(())
    }

    fn zero(&mut self, view: View, range: Range<usize>, extends: bool) -> Option<()> {
        let file = self.file(view);
        file.has_vague_mtime = true;
        require(!range.is_empty() && file.history.is_current_at_open(view.client))?;
        let size = file.history.size;
        let end = if extends { range.end } else { range.end.min(size) };
        file.history.record(view, Kind::Write, range.start.min(size)..end)
    }

    fn resize(&mut self, file: usize, view: View, size: usize) -> Option<()> {
        let file = &mut self.files[file];
        file.has_vague_mtime |= size == file.history.size;
        file.history.record(view, Kind::Resize, size..usize::MAX)
    }

    fn on_name(&mut self, step: &Step) -> Option<()> {
        let [p, name, argument, ..] = step.arguments;
        if step.op == Op::Open {
            return self.open(step);
        }
        let process = &self.processes[&p];
        let client = process.client;
        require(!(process.has_old_attributes && matches!(step.op, Op::Stat | Op::SameAsBacking)))?;
        let Some(index) = self.names[name] else { return Some(()) };
        let has_target = self.has_directory(argument);
        let file = &mut self.files[index];
        match step.op {
            Op::Stat => require(file.history.is_current_at_open(client))?,
            Op::Cat => {
                require(file.history.is_current_at_open(client))?;
                file.locker.take_if(|locker| *locker == p);
            }
            Op::SameAsBacking => require(process.is_preloaded())?,
            Op::Truncate => {
                self.resize(index, View { client, description: usize::MAX }, argument)?;
            }
            Op::Unlink => self.names[name] = None,
            Op::Link if self.names[argument].is_some() => {}
            Op::Rename | Op::Link if !has_target || self.names[argument] == Some(index) => {}
            Op::Rename | Op::Link => {
                file.history
                    .flush(|c| c.author.client == client && !matches!(c.kind, Kind::Store(_)));
                self.names[argument] = Some(index);
                self.names[name].take_if(|_| step.op == Op::Rename);
            }
            op => unreachable!("{op:?}"),
        }
        Some(())
    }

    /// A change to a mapped file goes through the mount, which checks the current user.
    fn require_mount_access(&self, view: View) -> Option<()> {
        let file_of = |description: usize| self.descriptions[description].file;
        let process = self.processes.values().find(|process| process.client == view.client)?;
        let maps_file = |mapping: &Mapping| {
            mapping.is_on_mount && file_of(mapping.description) == file_of(view.description)
        };
        let needs_mount = process.mount.is_some() && process.mappings.values().any(maps_file);
        require(process.is_root || !process.is_preloaded() || !needs_mount)
    }

    /// Writes at `offset`, or else at the description's offset.
    fn write(&mut self, view: View, offset: Option<usize>, len: usize) -> Option<()> {
        self.require_mount_access(view)?;
        let open = &mut self.descriptions[view.description];
        let history = &mut self.files[open.file].history;
        if !open.writes || len == 0 {
            return Some(());
        }
        let (kind, start) = match open.appends {
            true => (Kind::Append, history.size),
            false => (Kind::Write, offset.or(open.offset)?),
        };
        if offset.is_none() {
            open.offset = (!open.appends || history.is_current(view, &SIZE)).then_some(start + len);
        }
        history.record(view, kind, start..start + len)
    }

    /// Returns the number of bytes that the read returns.
    fn read(&self, view: View, range: &Range<usize>) -> Option<usize> {
        let open = self.descriptions[view.description];
        let history = &self.files[open.file].history;
        if !open.reads {
            return Some(0);
        }
        self.is_shown(view, range).then(|| range.end.min(history.size).saturating_sub(range.start))
    }

    /// True if a read, a seek or an fstat must show all changes of `range`.
    fn is_shown(&self, view: View, range: &Range<usize>) -> bool {
        let open = self.descriptions[view.description];
        let history = &self.files[open.file].history;
        match open.writes {
            true => history.is_current_for_writer(view, range),
            false => history.is_current(view, range),
        }
    }

    fn race(&mut self, views: [View; 2], len: usize) -> Option<()> {
        let [one, other] = views.map(|view| self.descriptions[view.description]);
        let is_shared = views[0].description == views[1].description;
        require(
            one.file == other.file && one.writes && other.writes && (1..=65_536).contains(&len),
        )?;
        require(is_shared || (one.appends && other.appends))?;
        // Either process may have written any of the records.
        let (before, bytes) = (self.files[one.file].history.clone(), 2 * RACE_RECORDS * len);
        let mut changes = before.changes.clone();
        for (view, open) in views.into_iter().zip([one, other]) {
            (self.files[one.file].history, self.descriptions[view.description]) =
                (before.clone(), open);
            self.write(view, None, bytes)?;
            changes.extend(self.files[one.file].history.changes.pop());
            self.descriptions[view.description].offset.take_if(|_| open.appends);
        }
        self.files[one.file].history.changes = changes;
        Some(())
    }

    fn on_descriptor(&mut self, step: &Step) -> Option<()> {
        let [p, fd, first, second, third, fourth] = step.arguments;
        let view = self.view(p, fd)?;
        let open = self.descriptions[view.description];
        let is_mapped = self.is_mapped_writable(open.file);
        let knows_size = self.is_shown(view, &SIZE);
        let knows_data = self.is_shown(view, &ALL);
        if matches!(step.op, Op::Ftruncate | Op::Allocate | Op::Zero) {
            self.require_mount_access(view)?;
        }
        let (file, process) = (&mut self.files[open.file], self.processes.get_mut(&p)?);
        let (size, is_current) = (file.history.size, file.history.is_current(view, &ALL));
        let is_locked_out = file.locker.is_some_and(|locker| locker != p);
        match step.op {
            Op::Close => self.close(p, fd)?,
            Op::Dup => {
                require(fd != first)?;
                self.close(p, first);
                let copy = Descriptor { description: view.description, closes_on_exec: false };
                self.processes.get_mut(&p)?.descriptors.insert(first, copy);
            }
            Op::SetAppend => self.descriptions[view.description].appends = first == 1,
            Op::Write => self.write(view, None, first)?,
            Op::Pwrite => self.write(view, Some(first), second)?,
            Op::Race => {
                self.race([view, self.view(third, fourth).filter(|_| third != p)?], first)?;
            }
            Op::Copy => {
                let to = self.view(p, third)?;
                let target = self.descriptions[to.description];
                require(
                    open.reads && target.writes && !target.appends && target.file != open.file,
                )?;
                self.files[target.file].has_vague_mtime = true;
                self.write(to, Some(fourth), self.read(view, &(first..first + second))?)?;
            }
            Op::Read => {
                let start = open.offset?;
                let len = self.read(view, &(start..start + first))?;
                self.descriptions[view.description].offset = Some(start + len);
            }
            Op::Pread => self.read(view, &(first..first + second)).map(drop)?,
            Op::ReadAll => {
                let is_mapping = matches!(READS[first], "private" | "shared");
                require(open.reads && if is_mapping { is_current } else { knows_data })?;
                require(open.can_share || READS[first] != "shared")?;
            }
            Op::Seek => self.descriptions[view.description].offset = Some(first),
            Op::SeekEnd => {
                require(knows_size)?;
                self.descriptions[view.description].offset = Some(size);
            }
            Op::Tell => require(open.offset.is_some())?,
            Op::Ftruncate | Op::Allocate | Op::Zero if !open.writes => {}
            Op::Zero => self.zero(view, first..first + second, ZEROINGS[third] == "extend")?,
            Op::Flink => self.link_descriptor(view, first)?,
            Op::Ftruncate => self.resize(open.file, view, first)?,
            Op::Allocate => {
                file.has_vague_mtime = true;
                require(file.history.is_current_at_open(view.client))?;
                file.history
                    .record(view, Kind::Write, first.min(size)..first)
                    .filter(|()| first > 0)?;
            }
            Op::Fsync => {
                file.history.flush(|change| change.author.client == view.client);
                file.history.reveal(view, |_| true);
            }
            // The attributes of an open file are always current.
            Op::Fstat => require(knows_size || file.history.is_current_at_open(view.client))?,
            Op::Fchmod => {}
            Op::SetMtime => {
                require(process.is_root && file.history.is_current_at_open(view.client))?;
                file.has_vague_mtime = is_mapped;
            }
            Op::Mtime => require(is_current && !file.has_vague_mtime)?,
            Op::Lock => {
                require(open.writes && !is_locked_out)?;
                file.locker = Some(p);
                file.history.reveal(view, |_| true);
            }
            Op::TryLock => require(is_locked_out)?,
            Op::Unlock => {
                require(file.locker.take() == Some(p))?;
                file.history.flush(|c| c.author == view && !matches!(c.kind, Kind::Store(_)));
            }
            Op::Map => {
                let is_writable = second == 1;
                require(open.can_share)?;
                require(open.reads && (!is_writable || (open.writes && process.mount.is_some())))?;
                // The library opens the file on the mount, which checks the current user.
                require(!is_writable || process.is_root || !process.is_preloaded())?;
                file.has_vague_mtime |= is_writable;
                let changes = &file.history.changes;
                let initial =
                    (0..changes.len()).filter(|at| changes[*at].is_seen_by(view)).collect();
                let mapping = Mapping {
                    description: view.description,
                    is_writable,
                    initial,
                    is_on_mount: process.is_root || !process.is_preloaded(),
                };
                require(process.mappings.insert(first, mapping).is_none())?;
            }
            Op::Same => require(!process.has_old_attributes)?,
            Op::KeepsTimes => {
                require(self.names[first] == Some(open.file))?;
                require(is_current && file.history.is_flushed())?;
            }
            op => unreachable!("{op:?}"),
        }
        Some(())
    }

    /// The indices of the changes that a mapping of process `p` must show.
    fn shown_by(&self, p: usize, mapping: &Mapping) -> BTreeSet<usize> {
        let Process { client, mount, .. } = self.processes[&p];
        let changes = &self.files[self.descriptions[mapping.description].file].history.changes;
        let follows = |change: &Change| match mount {
            Some(mount) if mapping.is_on_mount => {
                change.author.client == client || change.kind == Kind::Store(mount)
            }
            _ => change.author.client == client,
        };
        (0..changes.len())
            .filter(|at| mapping.initial.contains(at) || follows(&changes[*at]))
            .collect()
    }

    fn on_mapping(&mut self, step: &Step) -> Option<()> {
        let [p, slot, offset, len, ..] = step.arguments;
        let process = &self.processes[&p];
        let (mapping, mount) = (process.mappings.get(&slot)?.clone(), process.mount);
        let view = View { client: process.client, description: mapping.description };
        let shown = self.shown_by(p, &mapping);
        let history = &mut self.file(view).history;
        match step.op {
            Op::Unmap => self.processes.get_mut(&p)?.mappings.remove(&slot).map(drop),
            Op::Msync => {
                history.flush(|c| c.author == view && matches!(c.kind, Kind::Store(_)));
                require(mapping.is_writable)
            }
            op => {
                // The kernel reads and writes whole pages.
                let page = rustix::param::page_size();
                let pages = offset / page * page..(offset + len).next_multiple_of(page);
                let mut changes = history.changes.iter().enumerate();
                require(
                    changes.all(|(at, change)| !change.affects(&pages) || shown.contains(&at)),
                )?;
                require(len > 0 && offset + len <= history.size)?;
                if op == Op::Store {
                    require(mapping.is_writable)?;
                    history.record(view, Kind::Store(mount?), pages)?;
                }
                Some(())
            }
        }
    }
}

#[test]
fn writes_of_another_client_are_promised_to_writers_and_after_a_close() {
    let is_promised = |access: &str, rest: &str| {
        let program = crate::program::parse(&format!(
            "start p0 {access}; start p1 {access}; open p0 fd0 a rdwr creat; open p1 fd0 a rdwr -
             write p0 fd0 10 1; {rest}"
        ));
        promised(&program) == program
    };
    for rest in ["cat p1 a", "open p1 fd1 a rdonly -; read p1 fd1 1", "end p0 SIGKILL"] {
        assert!(is_promised("mount", rest) && !is_promised("preload", rest), "{rest}");
    }
    for rest in [
        "read p1 fd0 1",
        "write p1 fd0 1 2",
        "close p0 fd0; fsync p1 fd0; read p1 fd0 1",
        "end p0 SIGTERM; cat p1 a",
        "rename p0 a b; cat p1 b",
        "settle a; end p0 SIGKILL",
        "fork p0 p2; write p2 fd0 1 2; end p2 abort; readall p0 fd0 dense",
    ] {
        assert!(is_promised("preload", rest), "{rest}");
    }
}
