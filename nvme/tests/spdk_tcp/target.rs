//! SPDK's `nvmf_tgt`, serving two files over NVMe/TCP on the loopback interface.

use std::fs::File;
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use bb_nvme::ControllerAddress;
use bb_runtime::Rt;

const NQN: &str = "nqn.2016-06.io.spdk:burstbay-test";
const NAMESPACE_BYTES: u64 = 32 << 20;

/// Namespace 1 has 4 KiB blocks, and namespace 2 has 512-byte blocks.
pub struct Target {
    directory: tempfile::TempDir,
    port: u16,
    process: Option<Child>,
    /// Part of namespace 2's UUID at the next start.
    pub generation: u8,
}

impl Target {
    /// A target that is not running yet.
    pub fn new() -> Self {
        let port = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr());
        let target = Self {
            directory: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory"),
            port: port.expect("a free port").port(),
            process: None,
            generation: 0,
        };
        for id in [1, 2] {
            let file = File::create(target.image(id));
            file.and_then(|file| file.set_len(NAMESPACE_BYTES)).expect("an image");
        }
        target
    }

    pub fn address(&self) -> ControllerAddress {
        let text = format!("tcp://127.0.0.1:{}/{NQN}", self.port);
        ControllerAddress::SpdkFabrics(text.parse().expect("an address"))
    }

    /// The file behind a namespace.
    pub fn image(&self, id: u32) -> PathBuf {
        self.directory.path().join(format!("namespace{id}"))
    }

    pub async fn start(&mut self, rt: &Rt) {
        let [config, log] = ["config.json", "log"].map(|name| self.directory.path().join(name));
        std::fs::write(&config, self.configuration()).expect("a configuration");
        let output = File::create(&log).expect("a log");
        let mut command = Command::new("nvmf_tgt");
        command.args(["--no-pci", "--no-huge", "-s", "512", "--no-rpc-server", "--limit-coredump"]);
        command.args(["--disable-cpumask-locks", "--num-trace-entries", "0", "--json"]).arg(config);
        command.stdout(output.try_clone().expect("a descriptor")).stderr(output);
        // SAFETY: prctl is async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            });
        }
        let process = self.process.insert(command.spawn().expect("nvmf_tgt in PATH"));
        let deadline = rt.now() + Duration::from_secs(60);
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            let running = process.try_wait().is_ok_and(|status| status.is_none());
            let log = || std::fs::read_to_string(&log).unwrap_or_default();
            assert!(running && rt.now() < deadline, "nvmf_tgt did not start:\n{}", log());
            rt.sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn signal(&self, signal: libc::c_int) {
        let pid = self.process.as_ref().expect("a running target").id().cast_signed();
        // SAFETY: the process is a child that has not been waited for.
        assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    }

    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
            let _ = std::fs::remove_dir_all(format!("/var/run/dpdk/spdk_pid{}", process.id()));
        }
    }

    fn configuration(&self) -> String {
        let call =
            |method, params: String| format!(r#"{{"method":"{method}","params":{{{params}}}}}"#);
        let namespaces = [(1, 4096, 0), (2, 512, self.generation)];
        let files = namespaces.map(|(id, block_bytes, _)| {
            let file = self.image(id).display().to_string();
            let params =
                format!(r#""name":"file{id}","filename":"{file}","block_size":{block_bytes}"#);
            call("bdev_aio_create", params + r#","fallocate":true"#)
        });
        let mut nvmf = vec![
            call("nvmf_create_transport", r#""trtype":"TCP""#.to_owned()),
            call("nvmf_create_subsystem", format!(r#""nqn":"{NQN}","allow_any_host":true"#)),
        ];
        nvmf.extend(namespaces.map(|(id, _, generation)| {
            let uuid = format!("00000000-0000-4000-8000-00000000{generation:02x}{id:02x}");
            let namespace = format!(r#"{{"nsid":{id},"bdev_name":"file{id}","uuid":"{uuid}"}}"#);
            call("nvmf_subsystem_add_ns", format!(r#""nqn":"{NQN}","namespace":{namespace}"#))
        }));
        let listener = format!(
            r#"{{"trtype":"TCP","adrfam":"IPv4","traddr":"127.0.0.1","trsvcid":"{}"}}"#,
            self.port
        );
        let listen = format!(r#""nqn":"{NQN}","listen_address":{listener}"#);
        nvmf.push(call("nvmf_subsystem_add_listener", listen));
        format!(
            r#"{{"subsystems":[{{"subsystem":"bdev","config":[{}]}},{{"subsystem":"nvmf","config":[{}]}}]}}"#,
            files.join(","),
            nvmf.join(",")
        )
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        self.kill();
    }
}
