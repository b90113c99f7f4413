use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use super::*;

const PAGE: usize = ALIGNMENT;

#[derive(Default)]
struct Disk {
    /// The contents, and the number of changes.
    file: Mutex<(Vec<u8>, i64)>,
    is_full: AtomicBool,
}

fn place(contents: &mut Vec<u8>, data: &[u8], offset: usize) {
    contents.resize(contents.len().max(offset + data.len()), 0);
    contents[offset..offset + data.len()].copy_from_slice(data);
}

impl Disk {
    fn contents(&self) -> Vec<u8> {
        self.file.lock().expect("a lock").0.clone()
    }
}

impl Device for Disk {
    fn read_at(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        assert!(out.as_ptr().addr().is_multiple_of(ALIGNMENT));
        let file = self.file.lock().expect("a lock");
        let rest = file.0.get(usize::try_from(offset).expect("small")..).unwrap_or_default();
        let len = rest.len().min(out.len());
        out[..len].copy_from_slice(&rest[..len]);
        Ok(len)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        if self.is_full.load(Relaxed) {
            return Err(28);
        }
        let mut file = self.file.lock().expect("a lock");
        place(&mut file.0, data, usize::try_from(offset).expect("small"));
        file.1 += 1;
        Ok(())
    }

    fn stamp(&self) -> Result<Stamp> {
        let file = self.file.lock().expect("a lock");
        Ok(Stamp { size: file.0.len() as u64, changed: (file.1, 0), is_recent: false })
    }
}

struct Process(Arc<AtomicU64>, mpsc::Sender<(Activity, u64)>);

impl Host for Process {
    fn now_ns(&self) -> u64 {
        self.0.load(Relaxed)
    }

    fn spawn(&self, run: Box<dyn FnOnce() + Send>) -> bool {
        std::thread::Builder::new().spawn(run).is_ok()
    }

    fn note(&self, activity: Activity, _: &CStr, _: u64, bytes: Range<u64>) {
        let _ = self.1.send((activity, bytes.start / PAGE as u64));
    }
}

struct Setup {
    cache: &'static Cache,
    disk: Arc<Disk>,
    now_ns: Arc<AtomicU64>,
    notes: mpsc::Receiver<(Activity, u64)>,
}

impl Setup {
    fn new(pages: usize, threads: u32) -> Self {
        let ((sender, notes), now_ns) = (mpsc::channel(), Arc::new(AtomicU64::new(1)));
        let settings = Settings { pages, page_bytes: PAGE, prefetch_pages: 2, threads };
        let cache =
            Box::leak(Box::new(Cache::new(settings, Box::new(Process(now_ns.clone(), sender)))));
        Self { cache, disk: Arc::default(), now_ns, notes }
    }

    fn open(&self) -> Handle {
        open(self.cache, 1, &self.disk)
    }

    fn next_note(&self) -> (Activity, u64) {
        self.notes.recv_timeout(Duration::from_secs(60)).expect("the cache works")
    }
}

/// Each handle has a device of its own, as in the library.
struct Opened(Arc<Disk>);

impl Device for Opened {
    fn read_at(&self, out: &mut [u8], offset: u64) -> Result<usize> {
        self.0.read_at(out, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.0.write_at(data, offset)
    }

    fn stamp(&self) -> Result<Stamp> {
        self.0.stamp()
    }
}

fn open(cache: &'static Cache, inode: u64, disk: &Arc<Disk>) -> Handle {
    let device: Arc<dyn Device> = Arc::new(Opened(disk.clone()));
    Handle::open(cache, (0, inode), c"/file", || {
        Some((device, Access { reads: true, writes: true }))
    })
}

fn read(handle: &Handle, offset: usize, len: usize) -> Option<Vec<u8>> {
    let mut out = vec![0xee; len];
    let len = handle.read(&mut out, offset as u64).expect("reads")?;
    Some(out[..len].to_vec())
}

fn exercise(cache: &'static Cache, seed: u64) {
    let (mut random, mut model, disk) =
        (fastrand::Rng::with_seed(seed), Vec::new(), Arc::new(Disk::default()));
    let mut handles = [open(cache, seed, &disk), open(cache, seed, &disk)];
    for step in 0..1_500_u32 {
        let (which, offset) = (random.usize(..2), random.usize(..10 * PAGE));
        let (handle, len) = (&handles[which], 1 + random.usize(..3 * PAGE) / random.usize(1..30));
        match random.u8(..40) {
            0 => {
                handle.flush().expect("flushes");
                assert!(disk.contents() == model, "seed {seed}, step {step}");
                disk.file.lock().expect("a lock").0.resize(offset, 0);
                model.resize(offset, 0);
                handle.invalidate().expect("checks");
            }
            1 => {
                handle.close().expect("closes");
                handles[which] = open(cache, seed, &disk);
            }
            2 => cache.settle(),
            3..20 => {
                let data = vec![step.to_le_bytes()[0]; len];
                assert_eq!(handle.write(&data, offset as u64), Ok(Some(len)));
                place(&mut model, &data, offset);
            }
            _ => {
                let expected = &model[offset.min(model.len())..(offset + len).min(model.len())];
                assert!(
                    read(handle, offset, len).as_deref() == Some(expected),
                    "seed {seed}, step {step}"
                );
            }
        }
    }
    handles.iter().for_each(|handle| handle.close().expect("closes"));
    assert!(disk.contents() == model, "seed {seed}");
}

#[test]
fn files_of_concurrent_threads_agree_with_a_model() {
    for (pages, threads) in [(2, 2), (7, 0), (7, 3), (64, 1)] {
        let cache = Setup::new(pages, threads).cache;
        std::thread::scope(|scope| {
            (1..4).for_each(|seed| drop(scope.spawn(move || exercise(cache, seed))));
        });
        let state = cache.lock();
        assert!(state.order.len() + state.spare.len() <= pages && state.dirty_pages == 0);
    }
}

#[test]
fn prefetch_follows_a_reader_in_both_directions() {
    for (first, second, expected) in [(3, 4, [5, 6]), (9, 8, [7, 6])] {
        let setup = Setup::new(16, 1);
        setup.disk.write_at(&[1; 12 * PAGE], 0).unwrap();
        let handle = setup.open();
        [first, second].iter().for_each(|page| drop(read(&handle, page * PAGE + 5, 10)));
        let notes = [(); 4].map(|()| setup.next_note());
        let prefetched = notes.iter().filter(|it| it.0 == Activity::Prefetch).map(|it| it.1);
        assert_eq!(prefetched.collect::<Vec<_>>(), expected);
    }
}

#[test]
fn small_writes_are_stored_together_within_a_second_and_spare_foreign_bytes() {
    let setup = Setup::new(4, 1);
    setup.disk.write_at(b"........", 0).unwrap();
    let handle = setup.open();
    assert_eq!(read(&handle, 0, 8).unwrap(), b"........");
    (0..3).for_each(|at| assert_eq!(handle.write(b"a", at), Ok(Some(1))));
    setup.disk.write_at(b"other", 3).unwrap();
    setup.now_ns.store(750_000_000, Relaxed);
    assert_eq!([setup.next_note(), setup.next_note()], [(Activity::Load, 0), (Activity::Store, 0)]);
    assert_eq!(*setup.disk.file.lock().unwrap(), (b"aaaother".to_vec(), 3));
}

#[test]
fn foreign_changes_appear_at_an_open_at_the_end_and_after_a_second() {
    let setup = Setup::new(4, 1);
    setup.disk.write_at(b"old", 0).unwrap();
    let handle = setup.open();
    assert_eq!(read(&handle, 0, 3).unwrap(), b"old");
    setup.disk.write_at(b"one", 0).unwrap();
    assert_eq!(read(&handle, 0, 3).unwrap(), b"old");
    assert_eq!(read(&setup.open(), 0, 3).unwrap(), b"one");
    setup.disk.write_at(b"two", 0).unwrap();
    setup.now_ns.store(2_000_000_000, Relaxed);
    assert_eq!(read(&handle, 0, 3).unwrap(), b"two");
    setup.disk.write_at(b"more", 3).unwrap();
    assert_eq!(read(&handle, 3, 9).unwrap(), b"more");
}

#[test]
fn failed_store_fails_later_writes_flushes_and_the_close() {
    let setup = Setup::new(4, 1);
    let handle = setup.open();
    setup.disk.is_full.store(true, Relaxed);
    handle.write(b"lost", 0).unwrap();
    setup.cache.settle();
    setup.disk.is_full.store(false, Relaxed);
    assert_eq!(
        (handle.write(b"x", 0), handle.flush(), handle.close()),
        (Err(28), Err(28), Err(28))
    );
    assert_eq!(read(&setup.open(), 0, 4).unwrap(), b"");
}

#[test]
fn bypass_stores_the_data_and_lasts_while_the_file_is_open_or_mapped() {
    for is_mapped in [false, true] {
        let setup = Setup::new(4, 1);
        let [first, second] = [setup.open(), setup.open()];
        first.write(b"data", 0).unwrap();
        second.bypass(is_mapped);
        assert_eq!((setup.disk.contents(), first.write(b"x", 0)), (b"data".to_vec(), Ok(None)));
        [first, second].iter().for_each(|handle| handle.close().unwrap());
        assert_eq!(read(&setup.open(), 0, 4).is_none(), is_mapped);
    }
}
