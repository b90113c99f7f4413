//! The data of a file as a stream of chunks.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use bb_staging::error::{Error, Result, invalid};
use bb_staging::store::open_file::{CHUNK_BYTES, Chunks, may_be_sparse, open_source};
use bb_staging::store::tree::SourceAttributes;
use futures_util::stream::{self, LocalBoxStream, StreamExt};

use super::place::FileName;

/// Some data of a file.
#[derive(Clone)]
pub struct Chunk {
    pub offset: u64,
    pub data: Arc<Vec<u8>>,
}

/// The chunks of a file in order. A gap is a hole. An empty chunk has the file's size, and ends it.
pub type Data<'a> = LocalBoxStream<'a, Result<Chunk>>;

/// The checksum of the chunks that were read so far.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Checksum {
    crc: u32,
    pub is_whole: bool,
}

impl Checksum {
    pub fn with(self, chunk: &Chunk) -> Self {
        Self {
            crc: bb_erasure::crc32c_append(self.crc, &chunk.data),
            is_whole: chunk.data.is_empty(),
        }
    }
}

/// The error for a source that has changed during its copy.
pub fn changed() -> Error {
    Error::new(libc::ESTALE, "the file has changed during the transfer")
}

/// Reads a file of a cluster or of this host. Each chunk is read only when it is asked for.
pub fn read_file(
    name: FileName,
    facts: SourceAttributes,
    ranges: &[Range<u64>],
    skips_holes: bool,
) -> Data<'_> {
    generate(async move |out| {
        let session = name.session();
        let file = Box::pin(open_source(session, &name.at)).await?;
        let mut end = 0;
        if ranges.is_empty() {
            let mut chunks =
                Chunks::new(session, &file, facts.size, skips_holes && may_be_sparse(&facts));
            loop {
                let data = Box::pin(chunks.next()).await?;
                end = chunks.offset;
                if data.is_empty() || end > facts.size {
                    break;
                }
                out.send(end - data.len() as u64, data).await;
            }
            if end != facts.size {
                return Err(changed());
            }
        }
        for piece in pieces(ranges, CHUNK_BYTES) {
            let length = usize::try_from(piece.end - piece.start).unwrap_or(CHUNK_BYTES);
            let data = Box::pin(file.read(session, piece.start, length)).await?;
            if data.len() < length {
                return Err(changed());
            }
            out.send(end, data).await;
            end += length as u64;
        }
        // The source was only read, so a failed close cannot lose data.
        let _ = Box::pin(file.close()).await;
        Ok(end)
    })
}

/// The bytes in `ranges`, or the file's size if there are none.
pub fn selected_bytes(ranges: &[Range<u64>], size: u64) -> u64 {
    ranges.iter().map(|range| range.end - range.start).reduce(u64::saturating_add).unwrap_or(size)
}

/// Cuts ranges into pieces of at most `bytes`.
pub fn pieces(ranges: &[Range<u64>], bytes: usize) -> impl Iterator<Item = Range<u64>> {
    ranges.iter().flat_map(move |range| {
        range.clone().step_by(bytes).map(move |start| start..range.end.min(start + bytes as u64))
    })
}

/// Passes chunks from a producer to its stream.
#[derive(Clone, Default)]
pub struct Outlet(std::rc::Rc<Cell<Option<Chunk>>>);

impl Outlet {
    /// Returns when the next chunk is asked for.
    pub async fn send(&self, offset: u64, data: Vec<u8>) {
        let mut chunk = Some(Chunk { offset, data: Arc::new(data) });
        std::future::poll_fn(|_| match chunk.take() {
            Some(chunk) => {
                self.0.set(Some(chunk));
                std::task::Poll::Pending
            }
            None => std::task::Poll::Ready(()),
        })
        .await;
    }
}

/// Turns a producer into a stream. The producer returns the file's size, and sends no empty chunk.
pub fn generate<'a>(produce: impl AsyncFnOnce(Outlet) -> Result<u64> + 'a) -> Data<'a> {
    let outlet = Outlet::default();
    let given = outlet.clone();
    let mut producer = Some(Box::pin(async move { produce(given).await }));
    stream::poll_fn(move |context| {
        let Some(running) = &mut producer else { return std::task::Poll::Ready(None) };
        match running.as_mut().poll(context) {
            std::task::Poll::Pending => {
                outlet.0.take().map_or(std::task::Poll::Pending, |it| Some(Ok(it)).into())
            }
            std::task::Poll::Ready(size) => {
                producer = None;
                Some(size.map(|offset| Chunk { offset, data: Arc::default() })).into()
            }
        }
    })
    .boxed_local()
}

/// The next chunk of a stream that must end with an empty one.
pub async fn next(data: &mut Data<'_>) -> Result<Chunk> {
    data.next().await.unwrap_or_else(|| Err(invalid("the data has ended early")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_each_range_in_order() {
        assert_eq!(pieces(&[7..12, 0..2], 2).collect::<Vec<_>>(), [7..9, 9..11, 11..12, 0..2]);
    }
}
