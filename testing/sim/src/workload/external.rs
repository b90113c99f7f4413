//! Files that are changed only out of band. A read must return data that is no older than its open.

use super::context::RunContext;
use super::driver::Worker;

/// Number of such files.
const FILES: u64 = 2;

fn path(number: usize) -> String {
    format!("/outside{number}")
}

/// Contents of version `version` of a file.
pub fn external_bytes(number: usize, version: u64, len: usize) -> Vec<u8> {
    let seed = (number as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ version;
    (0..len as u64)
        .map(|at| {
            let mixed = (seed ^ (at / 8)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            mixed.rotate_left(31).to_le_bytes()[usize::try_from(at % 8).unwrap_or(0)] | 1
        })
        .collect()
}

/// Rewrites one of the files directly on the backing file system.
pub fn change_out_of_band(ctx: &RunContext) {
    if !ctx.world.bfs.is_mounted() {
        return;
    }
    let number = usize::try_from(ctx.world.draw(FILES)).unwrap_or(0);
    let len = usize::try_from(ctx.world.draw(200_000)).unwrap_or(0);
    let version = ctx.external_versions.borrow().get(&number).map_or(0, Vec::len) as u64;
    let bfs = &ctx.world.bfs;
    let old_len =
        ctx.external_versions.borrow().get(&number).and_then(|all| Some(all.last()?.1.len()));
    let bytes = |len| external_bytes(number, version, len);
    let name = path(number).into_bytes();
    // Half of the rewrites keep the size. With whole-second timestamps, some of those also fall
    // into the same second as the previous one.
    let done = match (old_len, bfs.draw(4)) {
        (Some(len), 0) => bfs.external_write(&name, &bytes(len)),
        (Some(len), 1) => bfs.external_write_keeping_mtime(&name, &bytes(len)),
        _ => bfs.external_write(&name, &bytes(len)),
    };
    let now = ctx.world.bfs.files().remove(path(number).as_bytes()).unwrap_or_default();
    ctx.world.tally.borrow_mut().external_changes += 1;
    let moment = ctx.next_moment();
    ctx.log_event(|| {
        format!("{} changed out of band: {} bytes, {done:?}", path(number), now.len())
    });
    ctx.external_versions.borrow_mut().entry(number).or_default().push((moment, now));
}

impl Worker {
    /// Reads one of the files, sometimes after prestaging it.
    pub(super) async fn read_external(&self) {
        let (ctx, actor) = (&self.ctx, self.process.actor);
        let number = usize::try_from(self.draw(FILES)).unwrap_or(0);
        if !ctx.external_versions.borrow().contains_key(&number) {
            return;
        }
        let path = path(number);
        let begun = ctx.next_moment();
        ctx.log_event(|| format!("c{} open {path}", actor.0));
        let file = match self.process.client.open(path.as_bytes(), libc::O_RDONLY, 0).await {
            Ok(file) => file,
            Err(error) => return self.failed("open", &error, false),
        };
        if self.draw(3) == 0 {
            self.run_residency(&file, bb_proto::meta::Residency::Prestage, number as u64).await;
        }
        let mut out = vec![0xEE; 220_000];
        let offset = if self.draw(2) == 0 { 0 } else { self.draw(100_000) };
        ctx.log_event(|| format!("c{} read {path} at {offset}", actor.0));
        match file.pread(&mut out, offset).await {
            Ok(got) => {
                ctx.count("read external", "ok");
                if let Some(at) = self.first_wrong_byte(number, begun, offset, &out[..got]) {
                    ctx.violation(format!(
                        "client {} read {path}: {got} bytes at {offset} match no version since \
                         the open; first mismatch at {at}",
                        actor.0
                    ));
                }
            }
            Err(error) => self.failed("read external", &error, false),
        }
        if let Err(error) = file.close().await {
            self.failed("close", &error, false);
        }
    }

    /// The offset of the first byte that no version since `begun` explains. A wrong length counts
    /// as a wrong byte at the end.
    fn first_wrong_byte(
        &self,
        number: usize,
        begun: crate::check::model::Moment,
        offset: u64,
        bytes: &[u8],
    ) -> Option<u64> {
        let outside = self.ctx.external_versions.borrow();
        let all = &outside[&number];
        let first = all.iter().rposition(|(at, _)| *at <= begun).unwrap_or(0);
        let versions = &all[first..];
        let start = usize::try_from(offset).unwrap_or(0);
        for (at, byte) in bytes.iter().enumerate() {
            // If the file shrank after its size was read, the rest may read as zeros.
            let fits = versions.iter().any(|(_, v)| match v.get(start + at) {
                Some(right) => right == byte,
                None => versions.len() > 1 && *byte == 0,
            });
            if !fits {
                return Some(offset + at as u64);
            }
        }
        let end = start + bytes.len();
        let ends = versions.iter().any(|(_, v)| v.len() == end || v.len() <= start && end == start);
        (!ends && versions.len() == 1).then_some(end as u64)
    }
}
