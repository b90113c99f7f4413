//! Programs close files in `atexit` handlers and destructors. The codecs must work there, although
//! their thread-local caches are already destroyed.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Sender, channel};
use std::thread;

use bb_erasure::{Codec, Geometry};

use crate::support::{codecs, group, rebuilt};

/// Uses the codec when dropped.
struct UseOnDrop(&'static dyn Codec, Sender<bool>);

impl Drop for UseOnDrop {
    fn drop(&mut self) {
        // A panic here would abort the process without a useful test failure.
        let works = catch_unwind(AssertUnwindSafe(|| encodes_and_restores(self.0)));
        let _ = self.1.send(works.unwrap_or(false));
    }
}

thread_local! {
    static LAST: RefCell<Option<UseOnDrop>> = const { RefCell::new(None) };
}

fn encodes_and_restores(codec: &dyn Codec) -> bool {
    let geometry = Geometry::new(4, 2).expect("a geometry");
    let blocks = group(codec, geometry, 4_096);
    let lost = [1, 4];
    let back = rebuilt(codec, geometry, &blocks, &lost, &lost).expect("4+2 tolerates two losses");
    lost.iter().zip(&back).all(|(&index, block)| *block == blocks[index])
}

#[test]
fn codecs_work_after_thread_locals_are_destroyed() {
    for codec in codecs() {
        let (sender, works) = channel();
        let work = move || {
            // Set this first. Thread-locals are destroyed in reverse order, so the codec's are gone
            // when it is dropped.
            LAST.set(Some(UseOnDrop(codec, sender)));
            assert!(encodes_and_restores(codec));
        };
        thread::scope(|scope| scope.spawn(work).join().expect("no panic"));
        assert_eq!(works.recv(), Ok(true), "{}", codec.name());
    }
}
