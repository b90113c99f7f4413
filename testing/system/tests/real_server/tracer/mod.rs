//! The tracer, its report and the layers, as an unprivileged user. The scripts beside this file have
//! the cases.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use bb_testkit::ServerSpec;
use serde_json::json;

use crate::adhoc::User;
use crate::metrics::browser::Browser;
use crate::support::cluster::{server, spec};
use crate::support::mount::output_of;
use crate::support::munged::Munged;
use crate::support::programs::tracer_library;
use crate::support::{TestCluster, not_run};

const LAYOUT: &str = r#"
    cp tests/real_server/tracer/*.{sh,py,c} tests/real_server/mount/fsx.toml "$1/src"
    for name in iot llfie ipsctl; do ln -s bbctl "$1/bin/$name"; done
    cp "$2" "$1/lib"
    # Only the later tiers install fsx, and its cases fail without it.
    if command -v fsx; then cp "$(command -v fsx)" "$1/bin"; fi"#;

fn user() -> User {
    let (user, mut layout) = (User::new(), Command::new("bash"));
    layout.args(["-ec", LAYOUT, "bash"]).arg(user.path("")).arg(tracer_library());
    output_of(layout.current_dir(env!("CARGO_MANIFEST_DIR")));
    user
}

fn run(script: &str) -> User {
    let user = user();
    output_of(&mut user.shell(script));
    user
}

#[test]
fn real_trace_has_the_counts_of_strace() {
    run("counts");
}

#[test]
fn real_verdict_has_the_time_that_programs_measure_themselves() {
    run("shares");
}

#[test]
fn real_examples_of_iot_work_as_written() {
    run("examples; extents");
}

#[test]
fn real_tracing_changes_no_result() {
    run("unchanged");
}

#[test]
fn real_trace_survives_kills_and_tells_what_it_lacks() {
    run("incomplete");
}

#[test]
fn real_trace_merges_hosts_in_a_file_and_at_a_receiver() {
    run("hosts");
}

#[test]
fn real_tracer_and_cache_work_with_the_preload_library() {
    let munged = match Munged::start("tracer") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let mut spec =
        spec(vec![ServerSpec { tables: munged.section("cluster.key"), ..server(1, 64) }; 5]);
    spec.client_environment.push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
    let (cluster, user) = (TestCluster::started(spec), user());
    std::fs::set_permissions(cluster.bfs(), PermissionsExt::from_mode(0o1777)).unwrap();
    let mut shell = user.shell("with_buffer");
    shell.env("BB_SERVERS", cluster.addresses().join(",")).env("BB_MUNGE_SOCKET", munged.socket());
    output_of(&mut shell);
}

#[test]
fn real_cache_passes_fsx_and_loses_nothing() {
    run("cache");
}

#[test]
fn real_proxies_pass_fsx_and_reach_the_real_files() {
    run("proxy");
}

#[test]
#[ignore = "too slow for CI: ./x test --long"]
fn real_long_layers_pass_fsx() {
    run("OPERATIONS=20000; cache; proxy");
}

/// Counts the pixels of the first plot that have a colour.
const PIXELS: &str = "window.pixels = (...colour) => {
    const canvas = document.querySelector('#file-plot canvas');
    const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
    return data.filter((_, at) => at % 4 == 0 && colour.every((it, more) => data[at + more] == it)).length;
}";
const DRAG: &str = "const canvas = document.querySelector('#file-plot canvas');
    const corner = canvas.getBoundingClientRect();
    for (const [kind, x, y] of [['down', 400, 50], ['move', 600, 200], ['up', 600, 200]])
        canvas.dispatchEvent(new PointerEvent('pointer' + kind, { clientX: corner.left + x, clientY: corner.top + y }));
    [time.span[1] - time.span[0] < WHOLE_NS / 4, shownFile.plot.y.span[0] > 0]";
const FIRST_FILE: &str = "document.querySelector('#files tbody td').textContent.split('/').pop()";

#[test]
fn real_report_of_mpi_ranks_and_of_the_cache_works_in_chromium() {
    let user = run("for_page");
    let open = |name: &str, condition: &str| {
        let url = format!("file://{}", user.path(name).display());
        let mut browser = Browser::open(&url);
        browser.wait_while(&format!("{PIXELS}; {condition}"), || ());
        assert_eq!((&browser.requests, &browser.exceptions), (&vec![url], &vec![]));
        browser
    };
    let mut browser = open("home/ranks.html", "pixels(213, 94, 0) > 100");
    let findings = browser.evaluate("byId('findings').innerText").to_string();
    assert!(findings.contains("1200 small strided writes"), "{findings}");
    assert_eq!(
        browser.evaluate("data.plots.rows.slice(0, 4).join()"),
        "rank 0,rank 1,rank 2,rank 3"
    );
    browser.evaluate("showFile(data.plots.files.findIndex((it) => it.path.endsWith('strided')))");
    browser.wait_while("pixels(0, 114, 178) > 100", || ());
    browser.screenshot("trace-report.png");
    assert_eq!(browser.evaluate(DRAG), json!([true, true]));
    assert_eq!(browser.evaluate("byId('zoom-reset').click(); time.span[1] == WHOLE_NS"), true);
    let sort = "[...document.querySelectorAll('#files th button')].find((it) => it.textContent == 'Writes').click()";
    assert_eq!(browser.evaluate(&format!("{sort}; {FIRST_FILE}")), "strided");
    let filter = "const box = document.querySelector('#files input'); box.value = 'EARLY'; box.dispatchEvent(new Event('input'))";
    assert_eq!(browser.evaluate(&format!("{filter}; {FIRST_FILE}")), "early");
    assert_eq!(browser.exceptions, Vec::<serde_json::Value>::new());
    drop(browser);

    // The grey of resident pages, and the plot of a probe.
    let select =
        "showFile(data.plots.files.findIndex((it) => it.path.includes('<img src=x onerror')))";
    let drawn = format!("{select}; shownFile.plot.draw(); pixels(217, 221, 228) > 1000");
    let mut browser = open("home/cache.html", &drawn);
    assert_eq!(
        browser
            .evaluate("[document.images.length, byId('probes').querySelectorAll('canvas').length]"),
        json!([0, 1])
    );
    browser.screenshot("trace-cache.png");
}
