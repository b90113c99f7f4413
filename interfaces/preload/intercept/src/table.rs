//! The descriptor table. It has no global lock, and a lookup of any other descriptor is two loads.

use std::sync::Arc;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

use libc::c_int;

use crate::boundary::{Errno, Result, Status, finish, inside, is_inside};
use crate::description::Description;
use crate::process;
use crate::signals::rescue::unless_dying;
use crate::slot::Slot;

const PAGE_SLOTS: usize = 1024;
type Page = [Slot<Description>; PAGE_SLOTS];

/// Room for the kernel's default maximum of 2^20 descriptors. Pages are never freed.
static PAGES: [AtomicPtr<Page>; 1024] = [const { AtomicPtr::new(std::ptr::null_mut()) }; 1024];
/// One more than the highest number that was ever in the table.
static END: AtomicUsize = AtomicUsize::new(0);

fn slot(fd: c_int) -> Option<&'static Slot<Description>> {
    let number = usize::try_from(fd).ok()?;
    // SAFETY: a page is null or lives forever.
    let page = unsafe { PAGES.get(number / PAGE_SLOTS)?.load(Ordering::Acquire).as_ref() }?;
    Some(&page[number % PAGE_SLOTS])
}

pub fn has_entry(fd: c_int) -> bool {
    slot(fd).is_some_and(|slot| !slot.is_empty())
}

/// True if calls on `fd` are to be intercepted.
pub fn has(fd: c_int) -> bool {
    has_entry(fd) && !is_inside()
}

/// Call this only [`inside`], so that a signal handler cannot wait for the slot's lock.
pub fn get(fd: c_int) -> Option<Arc<Description>> {
    slot(fd)?.get()
}

/// Like [`get`], but notices a placeholder that was closed without this library. Its number may
/// belong to another file by now.
pub fn verified(fd: c_int) -> Option<Arc<Description>> {
    let found = get(fd)?;
    if found.placeholder().is_none_or(|placeholder| placeholder.is_behind(fd)) {
        return Some(found);
    }
    // The file stays open until the program ends. The caller may be a thread of the file system,
    // which cannot wait for a close.
    let _never_dropped = slot(fd)?.replace(None).map(std::mem::ManuallyDrop::new);
    None
}

/// Makes `fd` a descriptor of `description`.
pub fn insert(fd: c_int, description: Arc<Description>) -> Result<()> {
    let too_high = Errno(libc::EMFILE);
    let number = usize::try_from(fd).map_err(|_| too_high)?;
    let page = PAGES.get(number / PAGE_SLOTS).ok_or(too_high)?;
    if page.load(Ordering::Acquire).is_null() {
        let new: *mut Page = Box::into_raw(Box::new([const { Slot::new() }; PAGE_SLOTS]));
        let none = std::ptr::null_mut();
        if page.compare_exchange(none, new, Ordering::AcqRel, Ordering::Acquire).is_err() {
            // SAFETY: the page was never shared.
            drop(unsafe { Box::from_raw(new) });
        }
    }
    END.fetch_max(number + 1, Ordering::AcqRel);
    crate::streams::redirect();
    description.add_descriptor();
    if let Some(stale) = slot(fd).ok_or(too_high)?.replace(Some(description)) {
        stale.report(stale.remove_descriptor(-1));
    }
    Ok(())
}

/// Removes `fd`, which is about to be closed, and returns the errors of delayed writes.
pub fn close(fd: c_int) -> Result<()> {
    let removed = slot(fd).and_then(|slot| slot.replace(None));
    removed.map_or(Ok(()), |description| unless_dying(|| description.remove_descriptor(fd)))
}

/// Removes `fd` for a call that cannot return the errors of delayed writes.
pub fn discard(fd: c_int) {
    if has(fd) && inside(|| Ok(verified(fd).is_some_and(|it| it.report(close(fd))))) == Ok(true) {
        process::note_loss();
    }
}

/// The descriptors in the table.
pub fn descriptors() -> impl Iterator<Item = c_int> {
    let end = crate::sys::int(END.load(Ordering::Acquire));
    (0..end).filter(|fd| has_entry(*fd))
}

/// Gives a forked child descriptions of its own. Those of the parent are leaked, because their
/// layers may hold locks and connections.
pub fn reset_after_fork() {
    let end = crate::sys::int(END.load(Ordering::Acquire));
    (0..end).filter_map(slot).for_each(Slot::break_lock);
    let mut copies = std::collections::BTreeMap::new();
    for slot in descriptors().filter_map(slot) {
        let Some(old) = slot.replace(None).map(std::mem::ManuallyDrop::new) else { continue };
        let copy = copies.entry(Arc::as_ptr(&old)).or_insert_with(|| Arc::new(old.for_child()));
        copy.add_descriptor();
        slot.replace(Some(copy.clone()));
    }
}

fn dispatch<T: Status>(
    fd: c_int,
    is_ours: impl FnOnce(&Description) -> bool,
    next: impl FnOnce() -> T,
    ours: impl FnOnce(&Description) -> Result<T>,
) -> T {
    if has(fd) {
        let run = |found: Arc<Description>| unless_dying(|| ours(&found));
        let call = || verified(fd).filter(|found| is_ours(found)).map(run).transpose();
        if let Some(result) = inside(call).transpose() {
            return finish(result);
        }
    }
    next()
}

/// Runs `ours` if `fd` has a stack of layers or is a placeholder, and otherwise `next`.
pub fn on_layered<T: Status>(
    fd: c_int,
    next: impl FnOnce() -> T,
    ours: impl FnOnce(&Description) -> Result<T>,
) -> T {
    unsafe extern "C-unwind" {
        safe fn pthread_testcancel();
    }
    if has(fd) {
        // The replaced functions are cancellation points.
        pthread_testcancel();
    }
    dispatch(fd, |description| description.uses_stack(fd), next, ours)
}

/// Runs `ours` if `fd` is a placeholder, and otherwise `next`.
pub fn on_placeholder<T: Status>(
    fd: c_int,
    next: impl FnOnce() -> T,
    ours: impl FnOnce(&Description) -> Result<T>,
) -> T {
    let next = || if has(fd) { process::settled(next) } else { next() };
    dispatch(fd, |description| description.placeholder().is_some(), next, ours)
}

/// Leaves `fd` to the kernel from now on, if it is a file of the kernel.
pub fn bypass(fd: c_int, is_mapped: bool) {
    if !process::layers().is_empty() && has(fd) {
        let _ = inside(|| Ok(get(fd).map(|description| description.bypass(fd, is_mapped))));
    }
}

/// Drops the data that the layers have cached, after a call whose effect a file's size and times may
/// not show.
pub fn invalidate_layers() {
    if !process::layers().is_empty() && process::is_usable() {
        for fd in descriptors() {
            let _ = inside(|| get(fd).map_or(Ok(()), |open| open.file()?.invalidate(fd)));
        }
    }
}

/// Runs a call on a lock. A program may guard any of its files with it.
pub fn around_lock(call: impl FnOnce() -> c_int) -> c_int {
    let status = process::settled(call);
    if status == 0 {
        invalidate_layers();
    }
    status
}

/// Like [`is_placeholder`], for a call that the stack of a kernel file cannot follow.
pub fn is_placeholder_else_bypass(fd: c_int) -> bool {
    bypass(fd, false);
    is_placeholder(fd)
}

/// True if `fd` is a placeholder.
pub fn is_placeholder(fd: c_int) -> bool {
    dispatch(fd, |description| description.placeholder().is_some(), || 0, |_| Ok(1)) == 1
}
