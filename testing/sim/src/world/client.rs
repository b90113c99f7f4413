//! Simulated client processes.

use std::rc::Rc;
use std::time::Duration;

use bb_client::{Client, ClientOptions};
use bb_runtime::{BufPool, Rt};
use bb_transport::{Address, Caller, ClientConfig, Identity, Role};

use super::World;
use crate::check::model::Actor;

/// The default buffer pool size, large enough not to limit the client.
const POOL_BYTES: usize = 32 << 20;
/// The buffer pool sizes of workload clients. The smaller ones make clients wait for memory.
const POOLS_BYTES: [usize; 4] = [8 << 20, 8 << 20, 12 << 20, 32 << 20];

/// A client process.
pub struct ClientProcess {
    /// The runtime handle for the process's task domain.
    pub rt: Rt,
    /// The process's identity in the model.
    pub actor: Actor,
    /// The connected client.
    pub client: Client,
    /// The process's transport, for sending requests that the client library never would.
    pub caller: Rc<dyn Caller>,
}

/// The command timeout in scenarios that fill the buffer.
pub const FULL_TIMEOUT: Duration = Duration::from_secs(5);

/// Options for a workload client, with small, randomly sized caches. The command timeout outlasts
/// every injected outage, unless `full` says that the run exhausts space.
pub fn client_options(rt: &Rt, full: bool) -> ClientOptions {
    ClientOptions {
        command_timeout: if full { FULL_TIMEOUT } else { Duration::from_secs(400) },
        request_timeout: Duration::from_secs(2),
        write_back_bytes: [2 << 20, 4 << 20, 8 << 20]
            [usize::try_from(rt.random_below(3)).unwrap_or(0)],
        read_cache_bytes: [0, 512 << 10, 4 << 20][usize::try_from(rt.random_below(3)).unwrap_or(0)],
        // Regions are 1 MiB here, so each map is fetched in several parts.
        map_piece_bytes: 256 << 10,
        ..ClientOptions::default()
    }
}

/// A random buffer pool size for a workload client.
pub fn pool_bytes(rt: &Rt) -> usize {
    POOLS_BYTES[usize::try_from(rt.random_below(POOLS_BYTES.len() as u64)).unwrap_or(0)]
}

impl World {
    /// Starts a client process in its own task domain. [`World::kill_client`] kills all its tasks.
    ///
    /// # Errors
    /// The client cannot connect.
    pub async fn connect(&self, options: ClientOptions) -> Result<Rc<ClientProcess>, String> {
        self.connect_with(options, POOL_BYTES).await
    }

    /// Like [`World::connect`], with a buffer pool of `pool_bytes`.
    ///
    /// # Errors
    /// The client cannot connect.
    pub async fn connect_with(
        &self,
        options: ClientOptions,
        pool_bytes: usize,
    ) -> Result<Rc<ClientProcess>, String> {
        // A run must not depend on the user who starts it.
        let credentials =
            bb_proto::meta::Credentials { uid: 0, gid: 0, groups: Vec::new(), umask: 0o022 };
        self.connect_as(ClientOptions { credentials, ..options }, pool_bytes, |caller| caller).await
    }

    /// Like [`World::connect_with`], as the user in `options`. `wrap` can intercept the requests.
    ///
    /// # Errors
    /// The client cannot connect.
    pub async fn connect_as(
        &self,
        options: ClientOptions,
        pool_bytes: usize,
        wrap: impl FnOnce(Rc<dyn Caller>) -> Rc<dyn Caller>,
    ) -> Result<Rc<ClientProcess>, String> {
        let number = self.clients.get() + 1;
        self.clients.set(number);
        let rt = self.rt.new_domain();
        let name = format!("client{number}");
        let pool = BufPool::new(pool_bytes, false).map_err(|error| error.to_string())?;
        let identity = Identity {
            role: Role::Client,
            host: name.as_str().into(),
            cluster: Vec::new(),
            incarnation: 0,
            auth: self.setup.auth_method(options.credentials.uid),
        };
        let network = self.net.host(&rt, name.as_str());
        let config = ClientConfig::new(identity, pool.clone());
        let caller = wrap(Rc::new(bb_transport::Client::new(&rt, network, config)));
        let (rt2, caller2, addresses) = (rt.clone(), caller.clone(), self.addresses());
        // Connect inside the process's domain, so that every task it spawns is killed with it.
        let connect = rt.spawn(async move {
            let options = ClientOptions { host: name, ..options };
            Client::connect(rt2, pool, caller2, addresses, options).await
        });
        let client = match connect.await {
            Ok(Ok(client)) => client,
            Ok(Err(error)) => return Err(error.to_string()),
            Err(error) => return Err(error.to_string()),
        };
        Ok(Rc::new(ClientProcess { rt, actor: Actor(number), client, caller }))
    }

    /// The servers' addresses, in random order.
    fn addresses(&self) -> Vec<Address> {
        let mut all: Vec<_> = self.machines.iter().map(|machine| machine.address.clone()).collect();
        for at in (1..all.len()).rev() {
            let other = usize::try_from(self.draw(at as u64 + 1)).unwrap_or(0);
            all.swap(at, other);
        }
        all
    }

    /// Kills a client process.
    pub fn kill_client(&self, process: &ClientProcess) {
        self.rt.kill(process.rt.domain());
    }
}
