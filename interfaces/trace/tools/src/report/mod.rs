//! Reports and exports. They read a trace as a stream, so their memory does not grow with its events.

mod export;
mod findings;
mod html;
mod marks;
mod plots;
mod rows;
mod source;
mod summary;
#[cfg(test)]
mod tests;
mod text;
mod unseen;
mod waiting;

pub use export::{Table, chrome, csv};
pub use html::html;
pub use rows::json;
pub use source::{Filter, Source};
pub use summary::Summary;
#[cfg(test)]
pub(crate) use tests::render_all;
pub use text::text;
