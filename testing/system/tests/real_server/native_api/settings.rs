//! Client settings: the configuration file, the order of precedence, and the effect of each
//! setting.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::support::cluster::single;
use crate::support::programs::Programs;
use crate::support::{TestCluster, now};

fn output(command: &mut Command) -> String {
    let output = command.output().expect("it starts");
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
    format!("{out}{err}")
}

/// Finds the line of a setting.
fn line<'a>(text: &'a str, name: &str) -> &'a str {
    let start = format!("{name} = ");
    text.lines().find(|line| line.starts_with(&start)).expect("a setting")
}

#[test]
fn real_settings_take_effect_in_order_of_precedence() {
    let cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 60);
    let (directory, _) = programs.create_directory("settings");
    let file = format!("{directory}/f");
    let settings = || programs.command("settings");

    // The program overrides the environment, and the environment overrides the file.
    let text = output(settings().env("IM_CLIENT_PGEOM", "1+1").args(["IM_CLIENT_PGEOM=1+0"]));
    assert_eq!(line(&text, "pgeom"), "pgeom = 1+0 (set by the program)");
    let text = output(settings().env("IM_CLIENT_PGEOM", "1+1"));
    assert_eq!(line(&text, "pgeom"), "pgeom = 1+1 (environment IM_CLIENT_PGEOM)");
    let config = programs.path("ime.conf").display().to_string();
    assert_eq!(line(&text, "command_timeout"), format!("command_timeout = 60 (file {config})"));
    assert_eq!(line(&text, "sync_threshold"), "sync_threshold =  (default; has no effect)");

    // A file named by the program overrides IM_CLIENT_CFG_FILE. It may be in TOML.
    let other = programs.path("other.conf");
    fs::write(&other, "[client]\nservers = [\"127.0.0.1:1\"]\nrd_buffers = 64\n").expect("written");
    let named = format!("config_file={}", other.display());
    let text = output(settings().arg(&named));
    assert!(line(&text, "rd_buffers").starts_with("rd_buffers = 64 (file "), "{text}");
    assert!(line(&text, "servers").starts_with("servers = 127.0.0.1:1 (file "));

    // An invalid value is reported. It fails only calls on files in the buffer.
    let text = output(settings().env("IM_CLIENT_PGEOM", "17+9").args(["--", &file]));
    assert!(text.contains("IM_CLIENT_PGEOM: '17+9' is not a geometry"), "{text}");
    assert!(text.contains("open: Invalid argument"), "{text}");
    let text = output(settings().env("IM_CLIENT_PGEOM", "17+9").args(["--", "/dev/null"]));
    assert!(text.contains("open: good"), "{text}");

    // IM_CLIENT_INIT_TIMEOUT, with an address on which no server listens.
    let start = now();
    let mut command = settings();
    command.env("BB_SERVERS", "127.0.0.1:1").env("IM_CLIENT_INIT_TIMEOUT", "1");
    let text = output(command.args(["--", &file]));
    assert!(text.contains("text: cannot connect to 127.0.0.1:1"), "{text}");
    assert!(start.elapsed().as_secs() < 20);

    // IM_CLIENT_DEBUG_LEVEL and IM_CLIENT_LOG_FILE, with rotation.
    let log = programs.path("client.log");
    let mut command = settings();
    command.env("IM_CLIENT_LOG_FILE", &log).env("IM_CLIENT_DEBUG_LEVEL", "2");
    assert!(!output(command.args(["--", &file])).contains("INFO"));
    assert!(fs::read_to_string(&log).expect("a log").contains("INFO settings:"));
    fs::remove_file(&log).expect("removed");
    command.env("IM_LOG_MAX_LINES_PER_FILE", "1");
    output(&mut command);
    assert!(programs.path("client.log.1").exists(), "the full log file was rotated");
    fs::remove_file(programs.path("client.log.1")).expect("removed");
    command.env("IM_LOG_ROTATION_DISABLE_LEVEL", "2");
    output(&mut command);
    assert!(!programs.path("client.log.1").exists(), "not at this level");

    // IM_MONITOR_FILE.
    let mut command = programs.command("samples");
    let (directory, _) = programs.create_directory("monitored");
    output(command.arg(&directory).env("IM_MONITOR_FILE", programs.path("counts.%p")));
    let found = fs::read_dir(programs.path("")).expect("there").filter_map(|entry| {
        let path = entry.expect("an entry").path();
        let name = path.file_name()?.to_str()?.to_owned();
        name.starts_with("counts.").then(|| fs::read_to_string(path).expect("counters"))
    });
    let found: Vec<String> = found.collect();
    assert_eq!(found.len(), 1);
    assert!(found[0].contains("opens 2\n") && found[0].contains("write_bytes 2040\n"), "{found:?}");
}

/// Sums all numbers with this key, at any depth.
fn sum_of(value: &Value, name: &str) -> u64 {
    match value {
        Value::Array(all) => all.iter().map(|one| sum_of(one, name)).sum(),
        Value::Object(all) => {
            let here = all.get(name).and_then(Value::as_u64).unwrap_or(0);
            here + all.values().map(|one| sum_of(one, name)).sum::<u64>()
        }
        _ => 0,
    }
}

#[test]
fn real_client_can_choose_its_geometry() {
    let cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 60);
    let used = || sum_of(&cluster.status(), "used_bytes");
    let write = |name: &str, geometry: &str| {
        let before = used();
        let (directory, _) = programs.create_directory(name);
        // The program overwrites nothing, because overwritten blocks are freed asynchronously.
        let mut command = programs.command("write");
        output(command.args([&directory, "8"]).env("IM_CLIENT_PGEOM", geometry));
        used() - before
    };
    let (plain, mirrored) = (write("plain", "1+0"), write("mirrored", "1+1"));
    assert!(mirrored > plain * 3 / 2, "{plain} {mirrored}");
}

/// The library reports a crash only if the setting is on. The signal kills the program either way.
#[test]
fn real_crash_is_reported_only_if_enabled() {
    let cluster = TestCluster::started(single(256));
    let programs = Programs::new(&cluster, 60);
    for (value, described) in [("0", false), ("1", true)] {
        let mut command = programs.command("crash");
        let output = command.env("IM_CLIENT_CATCH_SIGSEGV", value).output().expect("it starts");
        let errors = String::from_utf8_lossy(&output.stderr);
        use std::os::unix::process::ExitStatusExt;
        assert_eq!(output.status.signal(), Some(libc::SIGSEGV));
        let text = "burstbay: SIGSEGV at address 0x0000000000000010";
        assert_eq!(errors.contains(text), described, "{errors}");
    }
}
