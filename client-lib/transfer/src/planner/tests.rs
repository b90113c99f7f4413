use bb_proto::transfer::{State, Status, Transfer};

use super::*;
use crate::order::{Dependencies, dependencies};
use crate::plan::ClusterName;
use crate::queue::Entry;

const OWN: &str = "own";

/// "bb:/a", "bfs:/a", "s3:/a", "shared:/a", or "HOST,HOST:/a" for local directories.
fn dataset(text: &str) -> Dataset {
    let (tier, path) = text.split_once(':').unwrap();
    let (bucket, endpoint) = (String::new(), String::new());
    let (store, hosts) = match tier {
        "bb" | "bfs" => (Store::Cluster(ClusterName::Site), Vec::new()),
        "s3" => (Store::Bucket { bucket, endpoint, region: None, profile: None }, Vec::new()),
        "shared" => (Store::Directory, Vec::new()),
        hosts => (Store::Directory, hosts.split(',').map(str::to_owned).collect()),
    };
    let (endpoint, is_local) = (Endpoint::new(store, path.into()), !hosts.is_empty());
    Dataset {
        text: text.into(),
        endpoint,
        hosts,
        is_local,
        is_backing: tier == "bfs",
        ranges: Vec::new(),
    }
}

fn request(names: &[&str]) -> Request {
    let route = Route {
        source: dataset(names[0]),
        targets: names[1..].iter().map(|it| dataset(it)).collect(),
    };
    let spool = Some(dataset("bb:/spool").endpoint);
    Request { routes: vec![route], host: OWN.into(), spool, ..Request::default() }
}

/// The copies of a plan, once for each host that runs them.
fn copies(plan: &Plan) -> Vec<(&str, u32, &Copy)> {
    let steps = plan
        .shares()
        .flat_map(|it| it.task.steps.iter().map(move |step| (it.host, it.task.stage, step)));
    steps
        .filter_map(
            |(host, stage, step)| {
                if let Step::Copy(copy) = step { Some((host, stage, copy)) } else { None }
            },
        )
        .collect()
}

#[test]
fn source_is_read_once_and_each_target_written_once_where_it_is() {
    let tiers = ["bb", "bfs", "s3", "shared", OWN, "a", "b", "a,b", "b,c,own"];
    let mut random = fastrand::Rng::with_seed(73);
    for _ in 0..2_000 {
        let names = (0..random.usize(2..6)).map(|index| {
            format!("{}:/{index}", tiers[random.usize(..if index == 0 { 7 } else { tiers.len() })])
        });
        let names: Vec<String> = names.collect();
        let plan = plan(request(&names.iter().map(String::as_str).collect::<Vec<_>>())).unwrap();
        let (Route { source, targets }, copies) = (&plan.request.routes[0], copies(&plan));
        let reaches = |host: &str, it: &Dataset| match it.endpoint.store {
            Store::Bucket { .. } => host.is_empty() || host == OWN,
            _ => !it.is_local || it.hosts.iter().any(|own| own == host),
        };
        let readers: Vec<_> = copies.iter().filter(|it| it.2.source == source.endpoint).collect();
        let is_prestaged = matches!(plan.tasks[0].steps[0], Step::Residency(_));
        assert!(
            readers.len() == 1 || (is_prestaged && readers.iter().all(|it| it.1 == DELIVER)),
            "{names:?}"
        );
        assert!(readers.iter().all(|it| reaches(it.0, source)), "{names:?}");
        for target in targets {
            let writers = copies
                .iter()
                .filter(|it| it.2.targets.iter().any(|to| to.endpoint == target.endpoint));
            let hosts: Vec<&str> = writers.map(|it| it.0).collect();
            assert_eq!(hosts.len(), target.hosts.len().max(1), "{names:?}");
            assert!(hosts.iter().all(|host| reaches(host, target)), "{names:?}");
        }
        let has_spool = copies.iter().any(|it| it.2.is_to_spool);
        assert_eq!(plan.tasks.iter().any(|task| task.is_cleanup), has_spool, "{names:?}");
    }
}

#[test]
fn one_path_in_buffer_and_backing_is_never_copied() {
    for (names, action) in
        [(["bb:/a", "bfs:/a"], Action::Sync), (["bfs:/a", "bb:/a"], Action::Prestage)]
    {
        let steps = plan(request(&names)).unwrap().tasks.remove(0).steps;
        assert!(matches!(&steps[..], [Step::Residency(it)] if it.actions == [action]), "{steps:?}");
    }
    for names in [["bb:/a", "bb:/a"], ["bb:/a", "bfs:/a/b"], ["a:/x", "a,b:/x/y"]] {
        assert!(plan(request(&names)).is_err(), "{names:?}");
    }
    assert!(
        plan(request(&["a:/x", "b:/x"])).is_ok() && plan(request(&["bb:/a", "bb:/ab"])).is_ok()
    );
}

#[test]
fn transfer_waits_for_conflicts_but_not_for_a_later_jobs_output() {
    let entry = |id, job: &str, state: State, names: &[&str]| {
        let transfer = Transfer { id, job: job.into(), ..Transfer::default() };
        let status = Status { transfer, state: state.into(), ..Status::default() };
        Entry { status, plan: plan(request(names)).unwrap() }
    };
    let queue = [
        entry(1, "9", State::Held, &["a:/out", "bfs:/data/x"]),
        entry(2, "11", State::Held, &["a:/out", "bfs:/data"]),
        entry(3, "", State::Running, &["bfs:/data", "bb:/data"]),
        entry(4, "", State::Queued, &["b:/in/x", "s3:/x"]),
        entry(5, "", State::Queued, &["c:/in", "bb:/database"]),
    ];
    let found = dependencies(&request(&["bb:/data", "b:/in"]), "10", &queue);
    assert_eq!(found, Dependencies { needs: vec![1], after: vec![4] });
}
