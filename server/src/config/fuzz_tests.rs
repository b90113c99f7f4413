//! Fuzzes the parser of the configuration.

use bb_fuzz::{Counting, Target};

use crate::config::{Config, parse_bytes};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const DIR: &str = env!("CARGO_MANIFEST_DIR");

const CONF: &str = "[node]\nlisten = \"127.0.0.1:7000\"\nbuffers = \"64MiB\"\n\
    [log]\npath = \"/var/lib/log\"\nsize = \"128MiB\"\n\
    [[device]]\npath = \"/dev/a\"\n[[device]]\npath = \"/dev/b\"\nsize = 1073741824\n\
    [[device]]\npath = \"/dev/c\"\n\
    [bfs]\npath = \"/bfs\"\nthreads = 8\n[cluster]\ngeometry = \"2+1\"\npartitions = 16\n";

#[test]
fn fuzz_configurations() {
    Target {
        name: "bb.conf",
        crate_dir: DIR,
        seeds: vec![
            ("good", CONF.as_bytes().to_vec()),
            ("bad-geometry", CONF.replace("2+1", "17+5").into_bytes()),
            ("bad-unknown", format!("{CONF}surprise = 1\n").into_bytes()),
        ],
        repair: None,
        // The parser runs once at start-up, so this only checks that its memory is bounded.
        memory_bytes_max: (256 << 10, 1024),
        run: &|bytes| {
            let text = String::from_utf8_lossy(bytes);
            let _ = parse_bytes(&text);
            Config::parse(&text).is_ok()
        },
    }
    .check();
}
