//! The output of `bbd salvage`.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use bb_health::text::{bytes, counted};
use bb_server::config::Config;
use bb_server::daemon::{self, DaemonError, SalvageEvent};
use serde_json::json;

use crate::output::{outln, print_error, print_json};

const UNREADABLE: u8 = 3;
const DAMAGED: u8 = 4;
/// The progress line is rewritten after this many blocks.
const BLOCKS_PER_UPDATE: u64 = 64;

pub fn run(config: &Config, paths: &[PathBuf], json: bool) -> Result<ExitCode, DaemonError> {
    let is_terminal = std::io::stderr().is_terminal();
    let show_progress = |line: &str| {
        if is_terminal {
            let _ = write!(std::io::stderr(), "\r{line}\x1b[K");
        }
    };
    let mut devices = 0;
    let mut damaged_blocks = 0;
    let result = daemon::salvage(config, paths, &mut |name, event| match event {
        SalvageEvent::Skipped(why) if json => print_json(&json!({ "path": name, "skipped": why })),
        SalvageEvent::Skipped(why) => outln!("{name}: skipped: {why}"),
        SalvageEvent::Progress { percent, counts } => {
            if counts.salvaged_blocks.is_multiple_of(BLOCKS_PER_UPDATE) {
                show_progress(&format!(
                    "{name}: {percent} %, {} copied",
                    bytes(counts.salvaged_bytes)
                ));
            }
        }
        SalvageEvent::Done { device, counts } => {
            show_progress("");
            devices += 1;
            damaged_blocks += counts.damaged_blocks;
            if json {
                let mut object = json!(counts);
                object["path"] = name.into();
                object["device"] = device.into();
                print_json(&object);
            } else {
                outln!(
                    "{name}: device {device}: copied {} ({}); {} not needed, {} damaged",
                    counted(counts.salvaged_blocks, "block"),
                    bytes(counts.salvaged_bytes),
                    counts.unneeded_blocks,
                    counts.damaged_blocks
                );
            }
        }
    });
    show_progress("");
    result?;
    if devices < paths.len().max(1) {
        print_error(if devices == 0 {
            "found no failed device that is readable"
        } else {
            "some of the paths were skipped"
        });
        return Ok(ExitCode::from(UNREADABLE));
    }
    if !json {
        outln!("run `bbadm cluster lost` to see whether any data is still lost");
    }
    Ok(if damaged_blocks == 0 { ExitCode::SUCCESS } else { ExitCode::from(DAMAGED) })
}
