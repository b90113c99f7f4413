//! The list of metrics. Their names, labels and units are part of the interface, and
//! docs/reference/metrics.md lists them.

use std::sync::atomic::Ordering::Relaxed;

use bb_cluster::ImpairmentCause;
use bb_context::tree_counters::TreeCounters;
use bb_health::{Health, HealthState, text};
use bb_nvme::DeviceStats;
use bb_proto::activity::Counter;
use bb_proto::connections::ConnectionStatus;
use bb_proto::kind::MetricClass;
use bb_proto::meta::{DeviceHealth, NodeStatus};
use bb_proto::qos::{Payer, Throttled};
use bb_proto::rebalance::{RebalanceState, RebalanceStatus};
use bb_proto::usage::{UsageBy, UsageRow};

use super::families::{Families, Labels};
use super::http::Reply;
use super::names::{Id, Names};
use super::sample::Sample;
use crate::node::request_stats::RequestStats;

/// The most users, groups or directories with series of their own.
const USAGE_ROWS_MAX: usize = 100;

pub(super) fn render(sample: &Sample, names: &Names) -> Reply {
    let (cluster, node) = (text::uuid(&sample.cluster_id), sample.status.node.to_string());
    let mut out = Families::new(&[("cluster_id", &cluster), ("node_id", &node)]);
    throttled(&mut out, &sample.throttled, names.are_shown);
    let about = [("version", sample.status.version.as_str()), ("address", &sample.address)];
    out.add("info", "The release and the listen address of the server.", &about, 1.0);
    membership(&mut out, &sample.status);
    requests(&mut out, &sample.requests);
    connections(&mut out, &sample.connections);
    devices(&mut out, sample);
    data(&mut out, &sample.status);
    let help = "The age of the oldest data that waits for a sync, or 0.";
    out.add("unsynced_age_seconds", help, &[], sample.unsynced_seconds as f64);
    for (by, rows) in &sample.usage {
        usage(&mut out, *by, rows, names);
    }
    read_cache(&mut out, sample);
    shards(&mut out, sample);
    backing_file_system(&mut out, &sample.status);
    rebuild(&mut out, &sample.status);
    limits(&mut out, sample);
    trees(&mut out, &sample.trees);
    if let Some(health) = sample.health() {
        whole_cluster(&mut out, &health);
        if let Some(status) = &health.rebalance {
            rebalance(&mut out, status);
        }
    }
    match out.encode() {
        Ok(text) => Reply::ok("text/plain; version=0.0.4; charset=utf-8", &text),
        Err(error) => Reply::error(500, "Internal Server Error", &error.to_string()),
    }
}

#[rustfmt::skip]
fn membership(out: &mut Families, status: &NodeStatus) {
    out.add_all(&[], &[
        ("serving", "1 if the server has joined the cluster and holds a lease.", status.has_lease.into()),
        ("incarnation", "A number that rises with each start of the server.", status.incarnation),
        ("map_epoch", "The version of the server's cluster map.", status.epoch),
        ("raft_term", "The Raft term, or 0 if the server is not a voter.", status.term),
        ("raft_has_leader", "1 if the server knows a Raft leader.", (status.leader != 0).into()),
        ("raft_is_leader", "1 if the server is the Raft leader.", (status.leader == status.node).into()),
        ("sessions", "Client sessions in the partitions that the server serves.", status.sessions),
    ]);
    let replicas = status.replicas;
    out.add_by("replicas", "The server's metadata replicas.", "role", &[
        ("primary", replicas.serving.into()),
        ("changing", replicas.changing.into()),
        ("backup", replicas.following.into()),
        ("backfill", replicas.filling.into()),
        ("absent", replicas.absent.into()),
    ]);
    let (errors, warnings) = crate::log_limit::counts();
    let help = "Errors and warnings in the server's log, including suppressed repeats.";
    out.add_by("log_messages_total", help, "level", &[("error", errors), ("warning", warnings)]);
}

#[rustfmt::skip]
fn connections(out: &mut Families, status: &ConnectionStatus) {
    let help = "TCP connections of clients, and all queue pairs.";
    out.add_by("connections", help, "protocol", &[("tcp", status.tcp_connections), ("verbs", status.queue_pairs)]);
    let help = "The number of connections from which clients take turns.";
    out.add_by("connections_limit", help, "protocol", &[("tcp", status.tcp_connections_max), ("verbs", status.queue_pairs_max)]);
    let help = "TCP connections from clients and servers, by whether they are encrypted.";
    out.add_by("tcp_connections", help, "encrypted", &[("true", status.encrypted), ("false", status.unencrypted)]);
    let help = "Connections of clients that the server closed.";
    out.add_by("connections_closed_total", help, "reason", &[("idle", status.idle_closed), ("evicted", status.evicted)]);
    out.add_all(&[], &[
        ("connections_refused_total", "Connections that were refused at a limit.", status.refused),
        ("connections_pinned_bytes", "The memory that queue pairs pin.", status.pinned_bytes),
        ("rail_fallback_bytes_total", "File data that used the main address instead of a rail.", status.fallback_bytes),
    ]);
}

#[rustfmt::skip]
fn trees(out: &mut Families, trees: &TreeCounters) {
    let help = "Queries about cached trees, by whether the server had the answer.";
    out.add_by("tree_queries_total", help, "result", &[("hit", trees.hits.load(Relaxed)), ("miss", trees.misses.load(Relaxed))]);
    out.add_all(&[], &[
        ("tree_cache_bytes", "The memory of the cached answers and small files.", trees.cached_bytes.load(Relaxed)),
        ("tree_recalls_total", "Recalls in the trees that the server owns.", trees.recalls.load(Relaxed)),
        ("tree_leases_expired_total", "Leases that a client neither renewed nor returned.", trees.expired_leases.load(Relaxed)),
    ]);
}

fn requests(out: &mut Families, stats: &RequestStats) {
    let metric = ("request_duration_seconds", "The time that the server took to handle requests.");
    for (class, latencies) in MetricClass::LABELS.iter().zip(&stats.latencies) {
        let sum_seconds = latencies.sum_ns as f64 / 1e9;
        out.add_latencies(metric, &[("class", class)], &latencies.us_log2, sum_seconds);
    }
    for (code, count) in stats.failures() {
        let help = "Requests that the server answered with an error.";
        out.add("request_errors_total", help, &[("code", &format!("{code:?}"))], count as f64);
    }
}

#[rustfmt::skip]
fn devices(out: &mut Families, sample: &Sample) {
    const INFO: &str = "The path or address of a device, and its provider.";
    let status = &sample.status;
    let log = [("device", "log")];
    let name = status.traffic.as_ref().map_or("", |traffic| &traffic.log_name);
    out.add("device_info", INFO, &[log[0], ("name", name), ("provider", &status.log_provider)], 1.0);
    device_io(out, &log, &sample.log);
    smart(out, &log, status.log_health);
    for device in &status.devices {
        let id = device.device.to_string();
        let labels = [("device", id.as_str())];
        let about = [labels[0], ("name", &device.name), ("provider", &device.provider)];
        out.add("device_info", INFO, &about, 1.0);
        out.add_all(&labels, &[
            ("device_up", "1 if a data device works, and 0 if it has failed.", device.problem.is_empty().into()),
            ("device_capacity_bytes", "The size of a data device.", device.capacity_bytes),
            ("device_used_bytes", "The allocated space of a data device.", device.used_bytes),
            ("device_free_bytes", "The space that clients can still fill, without reserves.", device.free_bytes.unwrap_or(0)),
            ("device_in_flight", "Block reads and writes in progress.", device.in_flight.unwrap_or(0)),
            ("device_corrupt_blocks_total", "Corrupt blocks found on a data device.", device.corrupt_blocks),
        ]);
        smart(out, &labels, device.health);
    }
    for (id, stats) in &sample.devices {
        device_io(out, &[("device", &id.0.to_string())], stats);
    }
}

#[rustfmt::skip]
fn device_io(out: &mut Families, device: Labels<'_>, stats: &DeviceStats) {
    out.add_all(device, &[
        ("device_read_bytes_total", "Bytes read from a device.", stats.read.bytes),
        ("device_written_bytes_total", "Bytes written to a device, with parity.", stats.write.bytes),
    ]);
    let metric = ("device_operation_duration_seconds", "The latency of a device's operations.");
    let all = [("read", &stats.read), ("write", &stats.write), ("flush", &stats.flush), ("unmap", &stats.unmap)];
    for (name, done) in all {
        let labels = [device, &[("operation", name)]].concat();
        out.add_latencies(metric, &labels, &done.latency_us_log2, done.took.as_secs_f64());
        out.add("device_errors_total", "Failed operations of a device.", &labels, done.errors as f64);
    }
}

#[rustfmt::skip]
fn smart(out: &mut Families, device: Labels<'_>, health: Option<DeviceHealth>) {
    let Some(health) = health else { return };
    out.add_all(device, &[
        ("device_critical_warning", "The Critical Warning bits of NVMe's SMART log.", health.critical_warning.into()),
        ("device_media_errors_total", "Media errors in the life of a device.", health.media_errors),
    ]);
    let wear = f64::from(health.wear_percent) / 100.0;
    out.add("device_wear_ratio", "The used share of a device's rated life.", device, wear);
    if let Some(celsius) = health.temperature_celsius {
        out.add("device_temperature_celsius", "A device's temperature.", device, celsius.into());
    }
}

#[rustfmt::skip]
fn data(out: &mut Families, status: &NodeStatus) {
    let (bytes, engine) = (&status.bytes, status.engine.clone().unwrap_or_default());
    let help = "File data in the partitions that the server serves, without parity.";
    out.add_by("buffered_bytes", help, "state", &[
        ("dirty", bytes.dirty),
        ("pending", bytes.pending),
        ("clean", bytes.clean),
        ("deletable", bytes.deletable),
    ]);
    out.add_all(&[], &[
        ("pinned_bytes", "Buffered bytes of pinned files.", engine.pinned_bytes),
        ("scratch_bytes", "The data of scratch directories.", engine.scratch_bytes),
        ("fragments", "Fragments in the partitions that the server serves.", bytes.fragments),
        ("parity_groups", "Parity groups in the partitions that the server serves.", bytes.groups),
        ("unpublished_names", "Names in write-back trees that differ on the backing file system.", status.unpublished_names()),
        ("stranded_files", "Files with dirty data that are gone from the backing file system.", status.stranded.files),
        ("stranded_bytes", "The dirty data of the stranded files.", status.stranded.bytes),
        ("commit_log_capacity_bytes", "The size of the commit log's ring.", status.log_bytes),
        ("commit_log_used_bytes", "The used part of the commit log's ring.", status.log_used_bytes),
        ("metadata_capacity_bytes", "The memory budget for metadata.", status.metadata_bytes_max),
        ("metadata_used_bytes", "The memory that metadata uses.", status.metadata_bytes),
        ("file_operations", "Syncs, prestages and purges that run or wait.", engine.operations),
        ("prestage_queued_bytes", "Bytes that prestages have yet to load.", engine.prestage_bytes),
        ("auto_synced_bytes_total", "Bytes that automatic syncs wrote.", engine.synced_bytes),
        ("auto_purged_bytes_total", "Bytes that automatic purges dropped.", engine.purged_bytes),
        ("auto_sync_paused_files", "Files whose automatic sync is paused after an error.", engine.paused_files),
    ]);
}

/// Only the Raft leader reports these.
fn usage(out: &mut Families, by: UsageBy, rows: &[UsageRow], names: &Names) {
    let name_of = |row: &UsageRow| match by {
        UsageBy::User => names.of(Id::User(row.id?)),
        UsageBy::Group => names.of(Id::Group(row.id?)),
        UsageBy::Directory => (!row.path.is_empty()).then(|| text::path(&row.path)),
    };
    // The smaller rows have the empty name. Two ids can have one name, and a series must be unique.
    let mut sums = std::collections::BTreeMap::<String, UsageRow>::new();
    for (rank, row) in rows.iter().enumerate() {
        let name = (rank < USAGE_ROWS_MAX).then_some(row).and_then(name_of).unwrap_or_default();
        let sum = sums.entry(name).or_default();
        sum.bytes.add(row.bytes);
        sum.limit_bytes = row.limit_bytes;
    }
    for (name, UsageRow { bytes, limit_bytes, .. }) in &sums {
        for (state, amount) in
            [("dirty", bytes.dirty), ("clean", bytes.clean), ("kept", bytes.kept)]
        {
            let labels = [("by", by.name()), ("name", name), ("state", state)];
            out.add(
                "cluster_usage_bytes",
                "Buffered data by user, group or directory.",
                &labels,
                amount as f64,
            );
        }
        if by == UsageBy::User && !name.is_empty() {
            let help = "A user's limit on pinned, kept and scratch data.";
            out.add("cluster_user_limit_bytes", help, &[("name", name)], *limit_bytes as f64);
        }
    }
}

#[rustfmt::skip]
fn read_cache(out: &mut Families, sample: &Sample) {
    let help = "Bytes that applications read, for the sessions that the server serves.";
    out.add_by("client_read_bytes_total", help, "source", &[
        ("buffer", sample.activity.get(Counter::HitBytes)),
        ("backing", sample.activity.get(Counter::MissBytes)),
    ]);
    let Some(engine) = &sample.status.engine else { return };
    out.add_all(&[], &[
        ("cache_filled_bytes_total", "Bytes that were loaded because they were read again.", engine.filled_bytes),
        ("cache_in_use_bytes", "Clean bytes that are in use, and are purged last.", engine.in_use_bytes),
    ]);
    if let Some(seconds) = engine.purged_age_seconds {
        out.add("auto_purged_age_seconds", "How long automatically purged data had been unused.", &[], seconds as f64);
    }
}

#[rustfmt::skip]
fn shards(out: &mut Families, sample: &Sample) {
    let tables = &sample.block_tables;
    out.add_all(&[], &[
        ("block_table_capacity_bytes", "The memory budget for block tables.", tables.bytes_max),
        ("block_table_used_bytes", "The memory that block tables use.", tables.by_shard.iter().sum()),
    ]);
    for (number, (shard, &table_bytes)) in sample.status.shards.iter().zip(&tables.by_shard).enumerate() {
        out.add_all(&[("shard", &number.to_string())], &[
            ("shard_requests_total", "Requests that a shard has served.", shard.requests),
            ("shard_partitions", "Partitions whose primary is a shard.", shard.partitions.into()),
            ("shard_commit_log_used_bytes", "The used part of a shard's ring.", shard.log_used_bytes),
            ("shard_metadata_used_bytes", "The memory that a shard's metadata uses.", shard.metadata_bytes - table_bytes),
            ("shard_block_table_used_bytes", "The memory that a shard's block tables use.", table_bytes),
        ]);
    }
}

#[rustfmt::skip]
fn backing_file_system(out: &mut Families, status: &NodeStatus) {
    let Some(bfs) = status.traffic.as_ref().map(|traffic| &traffic.bfs) else { return };
    out.add_all(&[], &[
        ("bfs_up", "1 if the backing file system is mounted and responds.", status.bfs_problem.is_empty().into()),
        ("bfs_read_bytes_total", "File data read from the backing file system.", bfs.read_bytes),
        ("bfs_written_bytes_total", "File data written to the backing file system.", bfs.written_bytes),
        ("bfs_calls_total", "Completed calls on the backing file system.", status.bfs_calls),
        ("bfs_in_flight", "Calls on the backing file system that run or wait for a thread.", bfs.in_flight),
    ]);
    out.add("bfs_call_seconds_total", "The time that the completed calls took.", &[], status.bfs_us as f64 / 1e6);
    out.add_by("bfs_errors_total", "Failed calls on file data.", "call", &[
        ("read", bfs.read.errors),
        ("write", bfs.write.errors),
        ("fsync", bfs.fsync.errors),
        ("truncate", bfs.truncate.errors),
    ]);
}

#[rustfmt::skip]
fn rebuild(out: &mut Families, status: &NodeStatus) {
    let rebuild = &status.rebuild;
    out.add_by("impaired_groups", "Parity groups without full redundancy.", "state", &[
        ("degraded", status.degraded_groups),
        ("unreadable", status.unreadable_groups),
        ("lost", rebuild.lost_groups),
        ("colocated", status.crowded_groups),
        ("unplaceable", rebuild.unplaceable_groups),
    ]);
    out.add_all(&[], &[
        ("rebuild_pending_bytes", "Blocks that wait to be rebuilt, moved or repaired.", rebuild.pending_bytes),
        ("rebuild_done_bytes_total", "Blocks that were rebuilt, moved or repaired.", rebuild.done_bytes),
        ("rebuild_no_space_blocks", "Pending blocks that found no space.", rebuild.no_space_blocks),
        ("corrupt_blocks", "Corrupt blocks that are not repaired yet.", rebuild.corrupt_blocks),
    ]);
}

#[rustfmt::skip]
fn rebalance(out: &mut Families, status: &RebalanceStatus) {
    let states = RebalanceState::ALL.map(|state| (state.name(), u64::from(state == status.state())));
    out.add_by("cluster_rebalance", "1 for the state of the rebalance.", "state", &states);
    out.add_all(&[], &[
        ("cluster_rebalance_pending_bytes", "Blocks that the rebalance has yet to move.", status.pending_bytes()),
        ("cluster_rebalance_moved_bytes", "Blocks that the running servers have moved.", status.moved_bytes),
    ]);
    let help = "The used share of a slice's fullest device, minus that of its emptiest.";
    for one in &status.slices {
        let spread = one.highest_ppm.saturating_sub(one.lowest_ppm) as f64 / 1e6;
        out.add("cluster_device_use_spread_ratio", help, &[("slice", bb_cluster::slice_label(&one.slice))], spread);
    }
}

fn limits(out: &mut Families, sample: &Sample) {
    let help = "The time that background work has waited for a limit, summed over its tasks.";
    for waited in &sample.waited {
        let labels = [("limit", waited.limit), ("scope", waited.scope.name())];
        out.add("limit_wait_seconds_total", help, &labels, waited.time.as_secs_f64());
    }
}

/// The endpoint has no authentication. See [`super::names`].
fn throttled(out: &mut Families, waits: &[Throttled], shows_names: bool) {
    let mut sums = std::collections::BTreeMap::<_, u64>::new();
    for wait in waits {
        let shown = |text: String| if shows_names { text } else { String::new() };
        let uid = if wait.uid == Payer::SYSTEM.uid { String::new() } else { wait.uid.to_string() };
        let labels = [
            ("scope", wait.subject.scope().name().to_owned()),
            ("rule", wait.rule.to_string()),
            ("limit", wait.class().name().to_owned()),
            ("uid", shown(uid)),
            ("job_id", shown(text::line(&wait.job))),
        ];
        *sums.entry(labels).or_default() += wait.waited_ms;
    }
    let help = "The time in which a job or user has waited for the limit of a QoS rule.";
    for (labels, ms) in &sums {
        let labels = labels.each_ref().map(|(name, value)| (*name, value.as_str()));
        out.add("qos_throttled_seconds_total", help, &labels, *ms as f64 / 1e3);
    }
}

/// Only the Raft leader reports these.
#[rustfmt::skip]
fn whole_cluster(out: &mut Families, health: &Health<'_>) {
    let states = [HealthState::Healthy, HealthState::Degraded, HealthState::Unavailable];
    let states = states.map(|state| (state.name(), (state == health.state()).into()));
    out.add_by("cluster_health", "1 for the state that bbadm cluster status reports.", "state", &states);
    let states = ["active", "joining", "restarting", "no lease", "unreachable", "down", "damaged"];
    let count = |state| health.nodes.iter().filter(|node| node.state() == state).count() as u64;
    out.add_by("cluster_nodes", "The nodes of the cluster.", "state", &states.map(|state| (state, count(state))));
    let partitions = &health.redundancy;
    out.add_by("cluster_partitions", "The metadata partitions of the cluster.", "state", &[
        ("healthy", partitions.full.into()),
        ("degraded", partitions.reduced.into()),
        ("down", partitions.down.into()),
    ]);
    let causes = [ImpairmentCause::Link, ImpairmentCause::BackingFs, ImpairmentCause::SlowLog];
    let impaired = |cause| health.annex.impaired().filter(|one| one.cause() == cause).count() as u64;
    let counts = causes.map(|cause| (bb_health::impairments::cause_name(cause), impaired(cause)));
    out.add_by("cluster_impaired_nodes", "Nodes that run but are partly broken.", "cause", &counts);
    let blocked = health.annex.fencing.blockers.iter().map(|wait| wait.operations).fold(0, u64::saturating_add) as f64;
    out.add("cluster_blocked_operations", "File operations that wait until a server is fenced.", &[], blocked);
    let spare = bb_health::voters::spare(health) as f64;
    out.add("cluster_spare_voters", "How many more Raft voters may fail.", &[], spare);
    let kinds = std::collections::BTreeSet::from_iter(bb_health::warnings(health).into_iter().map(|w| w.kind));
    for kind in kinds {
        out.add("cluster_warning", "1 for each warning of bbadm cluster status.", &[("kind", kind)], 1.0);
    }
}
