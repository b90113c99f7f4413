//! Sequential writers, each with its own client and file.

use bb_client::ClientOptions;
use bb_client::blocking::Client;
use bb_testkit::clock;

const MIB: usize = 1 << 20;
/// The C library's default.
const POOL_BYTES: usize = 128 * MIB;

/// Writes sets of files, and remembers them for the final comparison.
pub struct Writers {
    servers: Vec<String>,
    clients: u64,
    /// The length of each file in MiB. The index is the file's name.
    files: Vec<u64>,
    /// The contents of every MiB, except for its first 16 bytes.
    pattern: Vec<u8>,
}

impl Writers {
    pub fn new(servers: Vec<String>, clients: u64) -> Self {
        let mut pattern = vec![0; MIB];
        fastrand::Rng::with_seed(1).fill(&mut pattern);
        Self { servers, clients, files: Vec::new(), pattern }
    }

    /// Writes about `bytes` to new files, and returns the bytes per second.
    pub fn write(&mut self, bytes: u64) -> Result<f64, String> {
        // Only whole parity groups, so that all blocks have the same size.
        let mib = ((bytes >> 20) / self.clients).max(1).next_multiple_of(2);
        let clients = (0..self.clients).map(|_| self.connect());
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        let (this, began) = (&*self, clock::now());
        std::thread::scope(|scope| {
            let threads: Vec<_> = (this.files.len()..)
                .zip(&clients)
                .map(|(number, client)| scope.spawn(move || this.write_file(client, number, mib)))
                .collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("a writer never panics"))
        })
        .map_err(failed)?;
        let seconds = began.elapsed().as_secs_f64();
        self.files.extend(clients.iter().map(|_| mib));
        clients.into_iter().try_for_each(|client| client.disconnect()).map_err(failed)?;
        clock::check()?;
        Ok(((self.clients * mib) << 20) as f64 / seconds)
    }

    /// Reads all files, and compares them with what was written.
    pub fn verify(&self) -> Result<(), String> {
        let client = self.connect()?;
        let (mut expected, mut found) = (self.pattern.clone(), vec![0; MIB]);
        for (number, &mib) in self.files.iter().enumerate() {
            let file = client.open(path(number).as_bytes(), libc::O_RDONLY, 0).map_err(failed)?;
            for index in 0..mib {
                clock::check()?;
                stamp(&mut expected, number, index);
                if file.pread(&mut found, index << 20).map_err(failed)? != MIB || found != expected
                {
                    return Err(format!("{} has wrong data at MiB {index}", path(number)));
                }
            }
            file.close().map_err(failed)?;
        }
        client.disconnect().map_err(failed)
    }

    pub fn connect(&self) -> Result<Client, String> {
        let servers: Vec<&str> = self.servers.iter().map(String::as_str).collect();
        Client::connect(&servers, ClientOptions::default(), POOL_BYTES).map_err(failed)
    }

    fn write_file(&self, client: &Client, number: usize, mib: u64) -> bb_client::Result<()> {
        let file = client.open(path(number).as_bytes(), libc::O_WRONLY | libc::O_CREAT, 0o644)?;
        let mut data = self.pattern.clone();
        for index in (0..mib).take_while(|_| !clock::interrupted()) {
            stamp(&mut data, number, index);
            file.pwrite(&data, index << 20)?;
        }
        file.close()
    }
}

fn path(number: usize) -> String {
    format!("/file{number}")
}

fn stamp(data: &mut [u8], number: usize, index: u64) {
    data[..8].copy_from_slice(&(number as u64).to_le_bytes());
    data[8..16].copy_from_slice(&index.to_le_bytes());
}

pub fn failed(error: impl std::fmt::Display) -> String {
    format!("client: {error}")
}
