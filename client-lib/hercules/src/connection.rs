//! An open instance. Placement and geometry belong to a client, so each combination in use has one.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use bb_client::admin::{Change, Settings};
use bb_client::blocking::Client;
use bb_client::config::{Config, Overrides};
use bb_client::{Result, redundancy};

use crate::{error, invalid};

const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPLICA_POLLS: u32 = 1200;

pub struct Connection {
    name: String,
    /// For names, and for datasets that are spread and have one copy.
    pub client: Client,
    others: BTreeMap<(&'static str, u32), Client>,
}

const PLAIN: (&str, u32) = ("NONDETERMINISTIC", 1);

fn connect(name: &str, (placement, copies): (&str, u32)) -> Result<Client> {
    static LOG: Once = Once::new();
    let mut overrides = Overrides::new();
    let geometry = format!("1+{}", copies - 1);
    // Every read drops the cached map, so readahead would be wasted.
    for (setting, value) in [
        ("instance", name),
        ("data_placement_type", placement),
        ("pgeom", &geometry),
        ("disable_ra", "1"),
    ] {
        overrides.set(setting, Some(value)).map_err(invalid)?;
    }
    let settings =
        Config::load(&overrides).settings().map_err(|it| error(it.errno(), it.message))?;
    LOG.call_once(|| bb_hosted::log::start(&settings.log));
    let servers: Vec<&str> = settings.servers.iter().map(String::as_str).collect();
    Client::connect_with(&servers, settings.options(), settings.pool_bytes(), settings.network)
}

impl Connection {
    pub fn open(name: &str) -> Result<Self> {
        if !bb_hosted::hercules::await_start(name) {
            return Err(error(libc::ENOENT, format!("instance {name} is not running")));
        }
        Ok(Self { name: name.to_owned(), client: connect(name, PLAIN)?, others: BTreeMap::new() })
    }

    /// The client that writes with this placement and number of copies.
    pub fn writer(&mut self, placement: &'static str, copies: u32) -> Result<Client> {
        let key = (placement, copies);
        if key != PLAIN && !self.others.contains_key(&key) {
            self.others.insert(key, connect(&self.name, key)?);
        }
        Ok(self.others.get(&key).unwrap_or(&self.client).clone())
    }

    /// Copies of a block are useless unless the metadata has as many, so this waits for those.
    #[expect(clippy::disallowed_methods, reason = "the caller's thread has no runtime")]
    pub fn replicate_metadata(&self, copies: u32) -> Result<()> {
        if copies == 1 {
            return Ok(());
        }
        for _ in 0..REPLICA_POLLS {
            let map = self.client.current_map()?;
            if map.data_nodes().count() < copies as usize {
                return Err(invalid(format!("{copies} copies need {copies} running servers")));
            }
            if map.backups + 1 < copies {
                let settings = Settings { backups: Some(copies - 1), ..Settings::default() };
                self.client.change_cluster(Change::Settings(settings))?;
            } else if redundancy(&map).down == 0
                && map.partitions.iter().all(|it| it.replica_count() >= copies as usize)
            {
                return Ok(());
            }
            std::thread::sleep(REPLICA_POLL_INTERVAL);
        }
        Err(error(libc::ETIMEDOUT, "the servers have not replicated their metadata"))
    }
}
