use bb_context::shard_id::shard_of;
use bb_proto::PartitionId;

use super::*;

const TB: u64 = 1_000_000_000_000;
const DRIVE_BYTES: u64 = 3_840_000_000_000;

/// The server of docs/admin/hardware.md, with all defaults.
fn documented(drive_bytes: u64, memory_gib: u64, nodes: u32) -> Model {
    let (total_bytes, buffer_bytes) = (memory_gib * GIB, 4 * GIB);
    let memory = MemorySettings { total_bytes, buffer_bytes, ..MemorySettings::default() };
    let mut model = Model {
        memory,
        devices: 10,
        device_bytes: 10 * drive_bytes,
        log_bytes: memory.default_log_bytes().min(drive_bytes),
        shards: 11,
        nodes,
        data: 8,
        parity: 2,
        partitions: 1,
        region_bytes: 64 << 20,
        chunk: ChunkSize::default(),
    };
    model.partitions = model.default_partitions();
    model.chunk = model.default_chunk();
    Model { region_bytes: model.default_region_bytes(), ..model }
}

fn warned(model: Model) -> Vec<&'static str> {
    model.warnings().into_iter().map(|(key, _)| key).collect()
}

#[test]
fn large_files_fill_the_documented_server_in_a_cluster_of_any_size() {
    for nodes in [3, 10, 11, 30, 110, 200] {
        // The firmware and the kernel keep some of the 128 GiB.
        let model = documented(DRIVE_BYTES, 124, nodes);
        let full = model.estimate(Workload::LargeFiles, 11);
        assert_eq!((full.fill_percent, full.limit), (98, Limit::Devices), "{nodes}");
        assert_eq!((model.chunk, model.warnings()), (ChunkSize::default(), vec![]), "{nodes}");
    }
}

#[test]
fn default_budgets_fit_the_memory_and_never_fall_below_one_gib() {
    for memory_gib in [1, 6, 16, 128, 2048] {
        for (drive_bytes, partitions) in [(TB, 1), (TB, 64), (15 * TB, 64), (15 * TB, 16_384)] {
            let model = Model { partitions, ..documented(drive_bytes, memory_gib, 110) };
            let Budgets { metadata_bytes, block_table_bytes, .. } = model.budgets();
            assert!(metadata_bytes >= GIB && block_table_bytes > GIB, "{model:?}");
            let fits = metadata_bytes + block_table_bytes == model.memory.table_bytes();
            assert_eq!(fits, memory_gib >= 16, "{model:?}");
        }
    }
}

#[test]
fn configured_budgets_win_within_a_sixth_of_the_log() {
    let mut model = Model { partitions: 64, ..documented(DRIVE_BYTES, 128, 110) };
    let budgets = |model: Model| {
        (model.budgets().metadata_bytes / GIB, model.budgets().block_table_bytes / GIB)
    };
    assert_eq!(budgets(model), (2, 91));
    model.memory.metadata_bytes = Some(20 * GIB);
    assert_eq!(budgets(model), (20, 73));
    model.memory.block_table_bytes = Some(3 * GIB);
    assert_eq!(budgets(model), (20, 3));
    assert_eq!(budgets(Model { log_bytes: 60 * GIB, ..model }), (10, 3));
}

#[test]
fn small_cluster_gets_64_partitions_and_a_sixth_of_its_log() {
    let model = Model { shards: 4, log_bytes: 60 << 20, ..documented(256 << 20, 8, 4) };
    assert_eq!((model.default_partitions(), model.default_chunk()), (64, ChunkSize::default()));
    assert_eq!((model.budgets().metadata_bytes, model.warnings()), (10 << 20, vec![]));
    assert_eq!(Model { nodes: 110, ..model }.default_partitions(), 512);
}

#[test]
fn chunks_grow_only_if_that_adds_capacity() {
    let short = documented(4 * DRIVE_BYTES, 128, 10);
    assert_eq!(short.chunk.bytes(), 64 << 10);
    assert_eq!(Model { partitions: 64, ..short }.default_chunk().bytes(), 16 << 10);
    assert_eq!(documented(4 * DRIVE_BYTES, 512, 10).chunk.bytes(), 16 << 10);
}

#[test]
fn regions_grow_until_a_shared_file_fills_half_of_a_large_server() {
    for nodes in [10, 30, 110] {
        let shared = documented(DRIVE_BYTES, 124, nodes).estimate(Workload::SharedFile, 11);
        assert!(shared.fill_percent >= 50, "{nodes} servers: {}", shared.fill_percent);
    }
    assert_eq!(documented(DRIVE_BYTES, 512, 110).region_bytes, 64 << 20);
    assert_eq!(documented(GIB, 1, 4).region_bytes, 64 << 20);
}

#[test]
fn each_shortage_has_its_warning() {
    let good = documented(DRIVE_BYTES, 128, 10);
    let with = |metadata_bytes, block_table_bytes| {
        let memory = MemorySettings { metadata_bytes, block_table_bytes, ..good.memory };
        warned(Model { memory, ..good })
    };
    assert_eq!(with(Some(GIB), None), ["metadata_memory"]);
    assert_eq!(with(None, Some(16 << 20)), ["block_table_memory"]);
    assert_eq!(with(Some(u64::MAX), Some(u64::MAX)), ["memory"]);
    assert_eq!(warned(Model { log_bytes: 8 * GIB, ..good }), ["log"]);
    assert_eq!(warned(Model { partitions: 64, ..good }), ["partitions"; 2]);
}

#[test]
fn imbalance_is_close_above_that_of_random_replicas() {
    for (nodes, partitions) in [(3, 64), (10, 64), (10, 4096), (110, 16_384)] {
        let model = Model { partitions, ..documented(DRIVE_BYTES, 128, nodes) };
        let (mut random, mut fullest) = (fastrand::Rng::with_seed(1), 0_u32);
        let mut ids: Vec<u32> = (0..partitions).collect();
        for _ in 0..3 {
            random.shuffle(&mut ids);
            for on_node in ids.chunks(model.replicas_per_node() as usize) {
                let mut counts = [0_u32; 11];
                on_node.iter().for_each(|id| counts[shard_of(PartitionId(*id), 11) as usize] += 1);
                fullest = counts.into_iter().fold(fullest, u32::max);
            }
        }
        let found = f64::from(fullest * nodes * 11) / f64::from(3 * partitions);
        assert!((0.99..2.0).contains(&(model.imbalance() / found)), "{nodes} nodes: {found}");
    }
}

#[test]
fn manual_shows_the_figures_of_the_model() {
    let (mut defaults, mut estimates) = (String::new(), String::new());
    let servers =
        [(1, 128, 10), (1, 128, 110), (1, 512, 110), (2, 256, 110), (4, 128, 110), (4, 512, 110)];
    for (times, memory_gib, nodes) in servers {
        let model = documented(times * DRIVE_BYTES, memory_gib, nodes);
        let server =
            format!("| {} | {memory_gib} GiB | {nodes} |", capacity_text(model.device_bytes));
        defaults += &format!(
            "{server} {} GiB | {} GiB | {} | {} KiB | {} | {} MiB |\n",
            model.budgets().metadata_bytes / GIB,
            model.budgets().block_table_bytes / GIB,
            capacity_text(model.log_bytes),
            model.chunk.bytes() >> 10,
            model.partitions,
            model.region_bytes >> 20
        );
        let all = Workload::ALL.map(|workload| model.estimate(workload, 11));
        let cells =
            all.map(|one| format!("{} % ({})", one.fill_percent, capacity_text(one.usable_bytes)));
        let (memory, restart) = (all[0].memory_bytes.div_ceil(GIB), all[0].restart_seconds);
        estimates += &format!("{server} {} | {memory} GiB | {restart} s |\n", cells.join(" | "));
    }
    let manual = include_str!("../../../docs/admin/hardware.md");
    let has = |rows: &str| manual.contains(&format!("---|\n{rows}\n"));
    assert!(has(&defaults) && has(&estimates), "the rows must be:\n{defaults}\n{estimates}");
}
