//! A blocking S3 client that contacts only the configured endpoint.
//!
//! Describe a bucket with a [`Location`], and open it with [`Bucket::open`]. Every operation
//! retries transient failures itself, so the caller should treat an [`Error`] as final.

mod bucket;
mod client;
mod connections;
mod error;
mod ini;
mod location;
mod multipart;
mod names;
mod object;
mod profile;
mod retry;
mod signature;
mod streamed;
#[cfg(test)]
mod tests;
mod xml;

pub use bucket::Bucket;
pub use error::Error;
pub use location::Location;
pub use multipart::UnfinishedUpload;
pub use names::check_key;
pub use object::{Object, Page};
pub use profile::VARIABLES;
pub use streamed::{PartChecksum, StreamedPart};
