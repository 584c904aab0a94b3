//! One member of the cluster: a server process in its namespace, on a small disk of its own.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use netpipe_sys::netns::Netns;
use netpipe_test_support::server::{self, ServerProgram};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;

use super::network::member_address;

#[derive(Debug, Clone)]
pub struct ServerUnderTest {
    /// The program and its first arguments.
    pub words: Vec<String>,
    /// A library to preload that shifts a dynamically linked program's wall clock.
    pub clock: Option<PathBuf>,
    /// The size of a member's disk, in MiB.
    pub disk: u32,
}

#[derive(Debug)]
pub struct Member {
    /// The member's index, which also determines its address.
    pub number: usize,
    /// Changes when the member is replaced.
    pub name: String,
    /// Seconds added to CLOCK_MONOTONIC and CLOCK_BOOTTIME of its next process, by a time
    /// namespace (time_namespaces(7)).
    pub steady_clock: u32,
    /// `--initial-cluster` for the next start, and whether the cluster already exists.
    pub cluster: (String, bool),
    server: ServerUnderTest,
    dir: PathBuf,
    process: server::TestKvServer,
}

impl Member {
    pub fn new(number: usize, server: &ServerUnderTest, dir: &Path) -> Self {
        let dir = dir.join(format!("member{}", number + 1));
        fs::create_dir_all(dir.join("disk")).unwrap();
        let size = format!("size={}m,mode=700", server.disk);
        let disk = dir.join("disk");
        let kind = Some("tmpfs");
        mount(kind, &disk, kind, MsFlags::empty(), Some(size.as_str())).unwrap();
        let url = |port: u16| format!("http://{}:{port}", member_address(number));
        let mut process = server::TestKvServer::new(ServerProgram::Other, &url(2379));
        (process.peer, process.data) = (url(2380), disk.join("data"));
        process.log_file = dir.join("log");
        let member = Self {
            number,
            name: format!("m{}", number + 1),
            steady_clock: 0,
            cluster: (String::new(), false),
            server: server.clone(),
            dir,
            process,
        };
        member.set_wall_clock(0);
        member
    }

    pub fn client_url(&self) -> String {
        self.process.client.clone()
    }

    pub fn peer_url(&self) -> String {
        self.process.peer.clone()
    }

    pub fn initial_cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    pub fn log_path(&self) -> PathBuf {
        self.process.log_file.clone()
    }

    /// Starts the member in its namespace.
    pub fn start(&mut self, place: &Netns) {
        let state = if self.cluster.1 { "existing" } else { "new" };
        let steady = self.steady_clock;
        let unshare = format!("unshare --time --monotonic {steady} --boottime {steady} --");
        self.process.prefix = unshare.split(' ').map(Into::into).collect();
        self.process.prefix.extend_from_slice(&self.server.words);
        self.process.name.clone_from(&self.name);
        let spawn = || {
            self.process.spawn_with(|command| {
                if let Some(library) = &self.server.clock {
                    command.env("LD_PRELOAD", library);
                    command.env("NETPIPE_CHAOS_CLOCK", self.dir.join("clock"));
                }
                command.args(["--initial-cluster", &self.cluster.0]);
                command.args(["--initial-cluster-token", "chaos"]);
                command.args(["--initial-cluster-state", state])
            });
        };
        place.run_inside(spawn).unwrap();
    }

    /// The exit status, if the member has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.exit_status()
    }

    pub fn is_running(&mut self) -> bool {
        self.process.is_started() && self.exit_status().is_none()
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM, and waits for the exit. If the member has to be killed, returns `None`.
    pub async fn stop(&mut self) -> Option<ExitStatus> {
        self.signal(Signal::SIGTERM);
        for _ in 0..400 {
            if let Some(status) = self.exit_status() {
                self.kill();
                return Some(status);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        self.kill();
        None
    }

    /// Sends SIGSTOP or SIGCONT.
    pub fn set_paused(&mut self, stopped: bool) {
        self.signal(if stopped { Signal::SIGSTOP } else { Signal::SIGCONT });
    }

    fn signal(&mut self, signal: Signal) {
        if self.is_running() {
            self.process.send_signal(signal);
        }
    }

    /// Fills the member's disk completely, or frees the space again.
    pub fn set_disk_full(&self, full: bool) {
        let path = self.dir.join("disk/filler");
        if !full {
            let _ = fs::remove_file(path);
            return;
        }
        let Ok(mut file) = File::create(path) else {
            return;
        };
        let mut block = vec![0; 1 << 20];
        while !block.is_empty() {
            if file.write_all(&block).is_err() {
                block.truncate(block.len() / 2);
            }
        }
    }

    /// Sets the offset of the member's CLOCK_REALTIME in seconds, with immediate effect; see `clock.c`.
    pub fn set_wall_clock(&self, seconds: i64) {
        // Write in place, because the server has the file mapped.
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(self.dir.join("clock"))
            .unwrap();
        file.write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    }

    pub fn can_set_wall_clock(&self) -> bool {
        self.server.clock.is_some()
    }

    /// Kills the member, and copies its data to where they outlive its disk.
    pub fn kill_and_save_data(&mut self) {
        self.kill();
        let (from, to) = (self.dir.join("disk/data"), self.dir.join("data"));
        let copied = Command::new("cp").arg("-r").arg(from).arg(to).status();
        assert!(copied.is_ok_and(|status| status.success()), "cp failed");
    }

    pub fn delete_data(&self) {
        let data = self.dir.join("disk/data");
        if data.exists() {
            fs::remove_dir_all(data).unwrap();
        }
    }

    pub fn delete_data_and_rename(&mut self) {
        self.delete_data();
        let generation = match self.name.split_once('-') {
            Some((_, generation)) => generation.parse::<u32>().unwrap() + 1,
            None => 2,
        };
        self.name = format!("m{}-{generation}", self.number + 1);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
        let _ = umount2(&self.dir.join("disk"), MntFlags::MNT_DETACH);
    }
}

pub fn format_exit_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("status {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "no status".into(),
    }
}
