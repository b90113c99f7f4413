//! Opens many sessions to one real server, each on a TCP connection of its own, and reports the
//! server's memory for each.

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bb_proto::meta::{self, SessionOpen};
use bb_proto::{Code, Kind, ServiceClass};
use bb_runtime::{BufPool, Rt};
use bb_testkit::{ClusterSpec, LocalCluster, ServerSpec};
use bb_transport::auth::Choice;
use bb_transport::{
    Address, CallError, Caller, Client, ClientConfig, Identity, Outgoing, Role, Tcp,
};
use clap::Parser;
use futures_util::{TryStreamExt, stream};
use procfs_core::FromRead;
use procfs_core::process::Status;
use serde_json::json;

/// The sessions are not renewed, so they must all open within their lease.
const PHASE_TIMEOUT: Duration = Duration::from_secs(50);

/// Measures a server's memory for each TCP connection and session
#[derive(Parser)]
struct Arguments {
    /// The number of sessions
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    sessions: u32,
    /// How many connect at once; 0 means all
    #[arg(long, default_value_t = 1000)]
    concurrency: usize,
    /// The directory of bbd and bbadm [default: that of this program]
    #[arg(long)]
    programs: Option<PathBuf>,
    /// The directory for the server's files [default: the temporary directory]
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn resident_bytes(pid: u32) -> Result<u64, Box<dyn Error>> {
    let status = Status::from_file(format!("/proc/{pid}/status"))?;
    Ok(status.rssanon.ok_or("no RssAnon in /proc")? << 10)
}

async fn call(
    rt: &Rt,
    client: &Client,
    to: &Address,
    kind: Kind,
    body: Vec<u8>,
) -> Result<(), CallError> {
    let deadline = rt.now() + PHASE_TIMEOUT;
    loop {
        let request = Outgoing::new(kind, ServiceClass::Client, PHASE_TIMEOUT, body.clone());
        let Err(error) = client.call(to, request).await else { return Ok(()) };
        let is_final = matches!(&error, CallError::Refused(failure, _)
            if !matches!(failure.kind(), Code::Busy | Code::Fenced));
        if is_final || rt.now() >= deadline {
            return Err(error);
        }
        rt.sleep(Duration::from_millis(100)).await;
    }
}

fn start_server(arguments: &Arguments) -> Result<LocalCluster, Box<dyn Error>> {
    let own = std::env::current_exe()?;
    let programs = arguments.programs.as_deref().or(own.parent()).ok_or("use --programs")?;
    let parent = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let server = ServerSpec::on_files(128 << 20, 3, 64 << 20);
    let mut cluster = LocalCluster::create(ClusterSpec::new(programs, &parent, vec![server]))?;
    cluster.bootstrap()?;
    Ok(cluster)
}

fn run(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    bb_runtime::allow_many_open_files();
    let cluster = start_server(arguments)?;
    let pid = cluster.servers[0].pid().ok_or("the server has exited")?;
    let to = Address::from(cluster.servers[0].address());
    let (executor, ring) = bb_client::executor()?;
    let identity = Identity {
        role: Role::Client,
        host: "bench".into(),
        cluster: Vec::new(),
        incarnation: 0,
        auth: Choice::default().method(),
    };
    let (rt, config) = (executor.rt(), ClientConfig::new(identity, BufPool::new(4 << 20, false)?));
    let client = |_| Client::new(&rt, Tcp::network(&ring), config.clone());
    let clients: Vec<Client> = (0..arguments.sessions).map(client).collect();
    // Sends a request from every client. Returns the time, and the server's growth for each.
    let phase = |kind: Kind, body: &dyn Fn() -> Vec<u8>| -> Result<(f64, u64), Box<dyn Error>> {
        eprintln!("sending {kind:?} from {} clients", clients.len());
        let (began, before) = (rt.now(), resident_bytes(pid)?);
        let all = stream::iter(clients.iter().map(Ok::<_, CallError>));
        let calls = all.try_for_each_concurrent(arguments.concurrency, |client| {
            call(&rt, client, &to, kind, body())
        });
        executor.block_on(calls)?;
        let grown = resident_bytes(pid)?.saturating_sub(before);
        Ok((rt.now().since(began).as_secs_f64(), grown / u64::from(arguments.sessions)))
    };
    let (connect_seconds, connection_bytes) = phase(Kind::Ping, &Vec::new)?;
    let (open_seconds, session_bytes) = phase(Kind::SessionOpen, &|| {
        let key = [rt.random_u64().to_le_bytes(), rt.random_u64().to_le_bytes()].concat();
        meta::encode(&SessionOpen { key, host: "bench".to_owned(), ..SessionOpen::default() })
    })?;
    let status = cluster.status()?.into_json()?;
    let node = &status["nodes"][0];
    let (sessions, connections) = (&node["sessions"], &node["connections"]["tcp"]);
    let failed: u64 = clients.iter().map(|client| client.stats().failures).sum();
    if arguments.json {
        let report = json!({
            "connections": connections, "connect_seconds": connect_seconds,
            "bytes_per_connection": connection_bytes, "failed_connects": failed,
            "sessions": sessions, "open_seconds": open_seconds, "bytes_per_session": session_bytes,
        });
        println!("{report}");
    } else {
        println!("{connections} connections in {connect_seconds:.1} s, {connection_bytes} B each");
        println!("{sessions} sessions in {open_seconds:.1} s, {session_bytes} B more each");
        println!("{failed} attempts to connect failed");
    }
    Ok(())
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("sessions: {error}");
            ExitCode::FAILURE
        }
    }
}
