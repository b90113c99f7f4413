//! Mutants: injected bugs that the tests and the simulator must detect.
//!
//! Product code calls [`Mutant::is_active`] at the point where the bug would be. The switch is
//! thread-local, because a simulated cluster runs on one thread and tests run in parallel.

#[cfg(all(feature = "enabled", not(debug_assertions)))]
compile_error!("mutants are injected bugs and cannot be enabled in a release build");

mod mutant;

pub use mutant::Mutant;

#[cfg(feature = "enabled")]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

impl Mutant {
    /// Returns true if this mutant is injected on the calling thread.
    #[cfg(feature = "enabled")]
    pub fn is_active(self) -> bool {
        ACTIVE.get() == Some(self)
    }

    /// Returns false: this build has no mutants.
    #[cfg(not(feature = "enabled"))]
    #[inline]
    pub const fn is_active(self) -> bool {
        false
    }

    /// Injects this mutant on the calling thread, in place of any other, until the result is
    /// dropped.
    #[cfg(feature = "enabled")]
    pub fn inject(self) -> Injection {
        Injection { previous: ACTIVE.replace(Some(self)), _thread: std::marker::PhantomData }
    }
}

/// Keeps a mutant active. Dropping it restores the previous state, also during a panic.
#[cfg(feature = "enabled")]
#[must_use = "the mutant is removed when this is dropped"]
pub struct Injection {
    previous: Option<Mutant>,
    _thread: std::marker::PhantomData<*const ()>,
}

#[cfg(feature = "enabled")]
impl Drop for Injection {
    fn drop(&mut self) {
        ACTIVE.set(self.previous);
    }
}
