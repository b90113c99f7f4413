//! Decides whether one job's output is another job's input.

use std::ffi::OsStr;
use std::path::Path;

use bb_transfer::resolve::Names;

use super::jobs::UNKNOWN;
use super::request::Route;
use super::{Result, queue};

/// The name of the directory that holds the outputs of all tasks of a pending array.
fn certain(name: &str) -> &str {
    let Some((start, _)) = name.split_once(UNKNOWN) else { return name };
    start.rfind(['/', ':']).map_or(start, |last| &start[..=last])
}

/// The comparison for a tier that this host does not know. A controller may not see the user's file
/// of tiers.
fn overlap_as_written(one: &str, other: &str) -> bool {
    let split = |name: &str| {
        let (tier, path) = name.split_once(':').unwrap_or_default();
        (
            tier.to_ascii_lowercase(),
            Path::new("/").join(path.split("@range").next().unwrap_or(path)),
        )
    };
    let ((tier, path), (other_tier, other_path)) = (split(one), split(other));
    tier == other_tier && (path.starts_with(&other_path) || other_path.starts_with(&path))
}

/// Keeps the `outputs` whose target shares data with the origin of one of `inputs`.
pub fn feeding<T>(job: u32, inputs: &[Route], outputs: Vec<(Route, T)>) -> Result<Vec<(Route, T)>> {
    let mut kept = Vec::new();
    if inputs.is_empty() || outputs.is_empty() {
        return Ok(kept);
    }
    let compared = queue::on(None, async |queue| {
        let (job, mut origins) = (job.to_string(), Vec::new());
        let names = Names::new(queue, &job, true)?;
        for Route { origin, .. } in inputs {
            origins.push((origin, names.dataset(OsStr::new(origin)).await.ok()));
        }
        for (route, output) in outputs {
            let text = certain(&route.target);
            let target = names.dataset(OsStr::new(text)).await.ok();
            if origins.iter().any(|(name, origin)| match (origin, &target) {
                (Some(origin), Some(target)) => origin.overlaps(target),
                _ => overlap_as_written(name, text),
            }) {
                kept.push((route, output));
            }
        }
        Ok(())
    });
    let why = "cannot compare the job's inputs with the outputs of other jobs";
    compared.map(|()| kept).map_err(|error| error.context(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_array_writes_anywhere_in_the_directory_of_its_outputs() {
        let output = format!("Own:/run/out.{UNKNOWN}/log");
        let inputs = ["own:/run/out.1@range=0+1", "own:/", "own:/running", "other:/run"];
        let found = inputs.map(|input| overlap_as_written(input, certain(&output)));
        assert_eq!(found, [true, true, false, false]);
    }
}
