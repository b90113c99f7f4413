//! The exported functions, by family.
//!
//! A variadic function, such as `open`, is declared with its optional argument. The calling
//! conventions of x86-64 and AArch64 pass both forms in the same way.

mod asynchronous;
mod control;
mod data;
mod names;
mod programs;

pub use data::position;
pub use names::read_link;

/// Looks up all replaced functions.
pub fn find_next() {
    asynchronous::find_next();
    control::find_next();
    control::find_early();
    data::find_next();
    names::find_next();
    programs::find_next();
}
