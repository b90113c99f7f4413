//! Tests of real server processes that are killed, filled up, corrupted and traced. They use
//! loopback and files under the target directory. As root they also use a small tmpfs and network
//! namespaces.

mod accounting;
mod authority;
mod automatic;
mod bbd_check;
mod bbd_json;
mod client_settings;
mod commands;
mod crashes;
mod credentials;
mod damage;
mod destructive_faults;
mod devices;
mod direct_changes;
mod drain;
mod eject;
mod estale;
mod eviction;
mod faults;
mod file_systems;
mod format;
mod full;
mod identity;
mod ime;
mod inspect;
mod load;
mod lost;
mod lustre;
mod membership;
mod metrics;
mod monitoring;
mod mount;
mod permissions;
mod quorum;
mod rails;
mod reactors;
mod rebuild;
mod scrub;
mod second_cluster;
mod service_manager;
mod settings;
mod several_servers;
mod shards;
mod size_limit;
mod stranded;
#[expect(dead_code, reason = "shared with the other test targets")]
#[path = "../support/mod.rs"]
mod support;
mod tools;
mod trace;
mod trial_cluster;
mod truncate_race;
mod unmap;
mod upgrade;
mod waiting;
