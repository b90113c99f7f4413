//! Runs random programs of several processes in a plain directory and in the buffer, and compares
//! every result that the consistency model promises. See CONTRIBUTING.md.

mod compare;
mod generate;
mod model;
mod processes;
mod program;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
mod visibility;

use compare::{Failure, Site, Variant};
use generate::{generate, shrink};
use program::{Step, parse, text};
use support::mount::can_mount;
use support::now;

/// A run of at least this duration also checks that the removed files leave nothing behind.
const LONG_SECONDS: u64 = 180;
/// The time that shrinking one failure may take.
const SHRINK_SECONDS: u64 = 30;

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}

/// Replaces the cluster if a program has crashed a server or a mount.
fn restore(site: &mut Site) {
    if !site.is_usable() {
        // The crash is already a failure, and a panic here would lose its shrunk program.
        site.cluster.check_logs().unwrap_or_else(|errors| println!("{errors}"));
        site.cluster.allow_errors(&[""]);
        *site = Site::start(site.variant);
    }
}

/// Runs a program. If it fails, prints and returns a report with a shorter program.
fn check(site: &mut Site, title: &str, program: &[Step]) -> Option<String> {
    let Failure { at, mut message } = site.run(program).err()?;
    println!("{title} fails at step {at}: {message}");
    let start = now();
    restore(site);
    let shrunk = shrink(program.iter().copied().take(at + 1).collect(), |shorter| {
        start.elapsed().as_secs() < SHRINK_SECONDS
            && site
                .run(shorter)
                .map_err(|failure| {
                    message = failure.message;
                    restore(site);
                })
                .is_err()
    });
    let report = format!("{title}: {message}\n  BB_DIFF_PROGRAM='{}'", text(&shrunk));
    println!("{report}");
    Some(report)
}

/// The programs of a text that has one on each line, and their titles.
fn listed(lines: &str) -> impl Iterator<Item = (String, Vec<Step>)> {
    let lines =
        lines.lines().zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    lines.map(|(line, number)| {
        let program = parse(line);
        let promised = model::promised(&program);
        // An old kernel runs the program without the steps that only a new one promises.
        if !model::is_old_kernel() {
            assert_eq!(text(&promised), text(&program), "a step has no promised result");
        }
        (format!("line {number}"), promised)
    })
}

#[test]
fn real_random_programs_behave_as_in_a_plain_directory() {
    run_programs(6, Variant::Default);
}

#[test]
fn real_random_programs_in_a_write_back_tree_behave_as_in_a_plain_directory() {
    run_programs(6, Variant::WriteBack);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_more_random_programs_in_a_write_back_tree() {
    run_programs(40, Variant::WriteBack);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_more_random_programs_behave_as_in_a_plain_directory() {
    run_programs(40, Variant::Default);
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_random_programs_on_the_mount_for_old_kernels() {
    run_programs(40, Variant::OldKernel);
}

/// Runs the programs that the environment selects, or else the regressions and `seeds` seeds.
fn run_programs(seeds: u64, variant: Variant) {
    if !can_mount() {
        return;
    }
    let omitted = std::env::var("BB_DIFF_OMIT").unwrap_or_default();
    let omitted: Vec<&str> = omitted.split_terminator(',').collect();
    let seeded = |seed| (format!("BB_TEST_SEED={seed}"), generate(seed, &omitted));
    let (given, seconds) = (std::env::var("BB_DIFF_PROGRAM").ok(), number("BB_DIFF_SECONDS"));
    let programs: Box<dyn Iterator<Item = _>> = match (&given, number("BB_TEST_SEED"), seconds) {
        (Some(lines), _, None) => Box::new(listed(lines)),
        (Some(lines), _, Some(_)) => {
            Box::new(listed(lines).collect::<Vec<_>>().into_iter().cycle())
        }
        (None, Some(seed), None) => Box::new((seed..=seed).map(seeded)),
        (None, Some(seed), Some(_)) => Box::new((seed..).map(seeded)),
        (None, None, Some(_)) => Box::new((support::random().u64(..1 << 32)..).map(seeded)),
        (None, None, None) => {
            Box::new(listed(include_str!("regressions.txt")).chain((0..seeds).map(seeded)))
        }
    };

    let mut site = Site::start(variant);
    let loss = "start p0 mount; open p0 fd0 a rdwr creat; write p0 fd0 9 1; end p0 exit; discard a";
    assert!(site.run(&parse(loss)).is_err_and(|failure| failure.at > 4), "a loss goes unnoticed");
    let (start, mut reports, mut count, mut steps) = (now(), Vec::new(), 0, 0);
    for (title, program) in programs {
        (count, steps) = (count + 1, steps + program.len());
        reports.extend(check(&mut site, &title, &program));
        // Without a duration, further failures could exceed the test runner's time limit.
        let is_enough = given.is_none() && reports.len() == 2;
        if seconds.map_or(is_enough, |seconds| start.elapsed().as_secs() >= seconds) {
            break;
        }
    }
    let engine = site.cluster.status()["engine"].take();
    println!(
        "{count} programs with {steps} steps in {} s; {} bytes synced and {} purged automatically",
        start.elapsed().as_secs(),
        engine["synced_bytes"],
        engine["purged_bytes"]
    );
    let is_usable = site.is_usable();
    // The opens of a killed client last for over a minute, which only a long run can wait for.
    let leaks = seconds
        .filter(|seconds| *seconds >= LONG_SECONDS)
        .and_then(|_| site.wait_until_empty(LONG_SECONDS).err());
    reports.extend(leaks);
    drop(site);
    assert!(reports.is_empty(), "{} failures:\n{}", reports.len(), reports.join("\n"));
    assert!(is_usable, "a server or a mount has failed");
}
