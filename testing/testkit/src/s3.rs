//! A real S3 server on the loopback interface: SeaweedFS, with one bucket and one user.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;

use crate::ports::Port;
use crate::{Process, Result, at, clock, tie_to_parent};

const BUCKET: &str = "burstbay-test";
const KEY_ID: &str = "burstbay-test-user";
const SECRET: &str = "burstbay/test+secret";
/// Each has an HTTP and a gRPC port.
const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];
const START_SECONDS: u64 = 180;

/// A SeaweedFS process. Dropping it kills the process and removes its files.
#[derive(Debug)]
pub struct S3Server {
    process: Option<Process>,
    directory: TempDir,
    ports: Vec<[Port; 2]>,
    options: Vec<String>,
}

impl S3Server {
    /// The version that `./x test` installs into `target/tools/seaweedfs-VERSION`.
    pub const VERSION: &str = "4.18";

    /// Starts a server with an empty bucket, and waits until it stores data, which takes 15 s. The
    /// server dies with the calling thread.
    pub fn start() -> Result<Self> {
        Self::start_with(&[])
    }

    /// Like [`start`](Self::start), with more options for `weed server`.
    pub fn start_with(options: &[String]) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("bb-s3-").tempdir().map_err(at("/tmp"))?;
        let ports = SERVICES.iter().map(|_| Ok([Port::reserve()?, Port::reserve()?]));
        let ports = ports.collect::<Result<_>>()?;
        let mut server = Self { process: None, directory, ports, options: options.to_vec() };
        let identities = json!({"identities": [{
            "name": "test",
            "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List", "Tagging"],
        }]});
        // By default, the first write to a bucket creates seven volumes.
        let growth = "[master.volume_growth]\ncopy_1 = 1\n".to_owned();
        for (name, text) in [("s3.json", identities.to_string()), ("master.toml", growth)] {
            fs::write(server.path(name), text).map_err(at(name))?;
        }
        server.restart()?;
        Ok(server)
    }

    /// The URL of the server.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.ports[0][0].address())
    }

    /// The name of the bucket.
    pub fn bucket(&self) -> &str {
        BUCKET
    }

    /// The AWS variables that select this server and its user, and override the caller's own.
    pub fn environment(&self) -> Vec<(String, String)> {
        let endpoint = self.endpoint();
        let variables = [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_ENDPOINT_URL_S3", &endpoint),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("AWS_SESSION_TOKEN", ""),
            ("AWS_PROFILE", "default"),
            ("AWS_CONFIG_FILE", "/dev/null"),
            ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// The process id, while the server runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Kills the server. Its objects and ports stay.
    pub fn stop(&mut self) {
        self.process = None;
        // No option moves these sockets.
        for (service, [_, grpc]) in SERVICES.iter().zip(&self.ports) {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", grpc.number));
        }
    }

    /// Kills the server if it runs, starts it again, and waits until it stores data.
    pub fn restart(&mut self) -> Result<()> {
        self.stop();
        let mut process = Process::spawn(&mut self.command()?, "SeaweedFS")?;
        clock::wait("the start of SeaweedFS", START_SECONDS, || match process.exit_status()? {
            Some(status) => Err(format!("SeaweedFS exited ({status})")),
            None => Ok(self.is_ready()),
        })
        .map_err(|error| {
            format!("{error}\n{}", fs::read_to_string(self.path("log")).unwrap_or_default())
        })?;
        self.process = Some(process);
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self) -> Result<Command> {
        let mut weed = Command::new(program()?);
        // SeaweedFS reads settings from variables, the working directory and the home directory.
        weed.env_clear().env("HOME", self.directory.path()).env("TMPDIR", self.directory.path());
        weed.current_dir(self.directory.path());
        weed.args(["-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]);
        weed.args(["-master.telemetry=false", "-master.peers=none"]);
        weed.args(["-master.volumeSizeLimitMB=1024", "-volume.max=100", "-volume.minFreeSpace=0"]);
        weed.args(["-filer", "-filer.localSocket=filer.sock", "-s3", "-s3.localSocket=s3.sock"]);
        weed.args(["-s3.config=s3.json", "-s3.iam=false", "-s3.port.iceberg=0"]);
        for (service, [http, grpc]) in SERVICES.iter().zip(&self.ports) {
            weed.arg(format!("-{service}.port={}", http.number));
            weed.arg(format!("-{service}.port.grpc={}", grpc.number));
        }
        let log = File::create(self.path("log")).map_err(at(self.path("log")))?;
        tie_to_parent(weed.args(&self.options).stdin(Stdio::null()).stdout(Stdio::null()));
        weed.stderr(log);
        Ok(weed)
    }

    /// The filer needs no signature. A bucket is one of its directories.
    fn is_ready(&self) -> bool {
        let (s3, filer) = (&self.ports[0][0], &self.ports[1][0]);
        let stores =
            |_| status(filer, &format!("PUT /probe?collection={BUCKET}"), "data") == Some(201);
        // 409 means that the directory exists.
        status(s3, "GET /status", "") == Some(200)
            && matches!(status(filer, &format!("POST /buckets/{BUCKET}/"), ""), Some(201 | 409))
            // Once a volume exists, the master delays writes until 15 s after its start.
            && (0..2).all(stores)
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.path("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("SeaweedFS logged:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
        self.stop();
    }
}

/// Prefers the installation of `./x test` to one in PATH.
fn program() -> Result<PathBuf> {
    let test = std::env::current_exe().unwrap_or_default();
    let tool = format!("tools/seaweedfs-{}/bin", S3Server::VERSION);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = test.ancestors().map(|directory| directory.join(&tool));
    let mut programs = directories.chain(std::env::split_paths(&path)).map(|bin| bin.join("weed"));
    programs.find(|program| program.is_file()).ok_or_else(|| {
        "SeaweedFS is missing: run `./x test --only seaweedfs`, or add `weed` to PATH".to_owned()
    })
}

/// Sends one HTTP request, and returns the status of its reply.
fn status(port: &Port, request: &str, body: &str) -> Option<u16> {
    let mut stream = TcpStream::connect(port.address()).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(30))).ok()?;
    let message = format!("{request} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(message.as_bytes()).ok()?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply).ok()?;
    reply.split(' ').nth(1)?.parse().ok()
}
