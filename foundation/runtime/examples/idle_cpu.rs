//! Reports the CPU time of idle reactors.

use std::time::Duration;

use bb_runtime::reactor::{ReactorOptions, start};
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};

/// Report the CPU time of reactors that wait for two seconds
#[derive(Parser)]
struct Arguments {
    /// Number of reactors
    #[arg(default_value_t = 1)]
    reactors: usize,
    /// Period of a timer on each reactor, in milliseconds
    timer_ms: Option<u64>,
}

/// CPU time of the calling thread, user and system.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

fn main() {
    let Arguments { reactors, timer_ms } = Arguments::parse();
    let reactors = start(&ReactorOptions::new(reactors), move |_, rt, _uring| async move {
        let before = cpu_time();
        let end = rt.now() + Duration::from_secs(2);
        match timer_ms {
            None => rt.sleep_until(end).await,
            Some(ms) => {
                while rt.now() < end {
                    rt.sleep(Duration::from_millis(ms)).await;
                }
            }
        }
        cpu_time() - before
    });
    for (index, used) in reactors.expect("io_uring").join().into_iter().enumerate() {
        let used = used.expect("no panic");
        println!(
            "reactor {index}: {:.3} ms of CPU in 2 s ({:.3} %)",
            used.as_secs_f64() * 1e3,
            used.as_secs_f64() / 2.0 * 100.0
        );
    }
}
