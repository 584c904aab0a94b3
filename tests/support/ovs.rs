//! A private Open vSwitch in a test host's namespaces, independent of any on the machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{IntoArgs, Namespaces, RunOutput, TestCommand, lock_file};

/// A running ovsdb-server and optionally ovs-vswitchd. Both are killed on drop.
pub struct TestOvs {
    directory: PathBuf,
    switches: bool,
    /// A lock, because two daemons in one network namespace, such as the engine's, would create the
    /// same links.
    _alone: File,
}

/// Without the kernel's datapath, ovs-vswitchd switches in userspace.
pub fn has_kernel_datapath() -> bool {
    Path::new("/sys/module/openvswitch").exists()
}

impl TestOvs {
    /// Starts ovsdb-server in `directory`, and ovs-vswitchd too if `switches` is set. Waits until
    /// they run.
    pub fn start(place: &Namespaces, directory: &Path, switches: bool) -> Self {
        fs::create_dir_all(directory).unwrap();
        let ovs = Self {
            directory: directory.to_owned(),
            switches: false,
            _alone: lock_file(place.netns_path()),
        };
        let path = |name: &str| directory.join(name).display().to_string();
        let database = path("conf.db");
        let schema = "/usr/share/openvswitch/vswitch.ovsschema";
        if !Path::new(&database).exists() {
            ovs.run_ovs_program(place, "ovsdb-tool", ["create", &database, schema]);
        }
        let socket = format!("--remote=punix:{}", path("db.sock"));
        ovs.run_ovs_program(
            place,
            "ovsdb-server",
            [
                &database,
                &socket,
                &format!("--pidfile={}", path("server.pid")),
                &format!("--unixctl={}", path("server.ctl")),
                &format!("--log-file={}", path("server.log")),
                "--detach",
                "--no-chdir",
            ],
        );
        ovs.run_ovs_program(place, "ovs-vsctl", [&*ovs.db_option(), "--no-wait", "init"]);
        let mut ovs = ovs;
        if switches {
            ovs.start_vswitchd(place);
        }
        ovs
    }

    pub fn start_vswitchd(&mut self, place: &Namespaces) {
        let path = |name: &str| self.directory.join(name).display().to_string();
        let mut words = vec![
            format!("unix:{}", path("db.sock")),
            format!("--pidfile={}", path("switch.pid")),
            format!("--unixctl={}", path("switch.ctl")),
            format!("--log-file={}", path("switch.log")),
            "--detach".to_owned(),
            "--no-chdir".to_owned(),
        ];
        if has_kernel_datapath() {
            // Open vSwitch 3.1 starts no threads for packets in the first ten seconds after a boot.
            super::poll::until_within(std::time::Duration::from_secs(20), "the boot ends", || {
                let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
                uptime.split('.').next().unwrap().parse::<u64>().unwrap() > 10
            });
        } else {
            words.push("--disable-system".into());
        }
        self.run_ovs_program(place, "ovs-vswitchd", words.as_slice());
        self.switches = true;
    }

    pub fn stop_vswitchd(&mut self) {
        kill_by_pidfile(&self.directory.join("switch.pid"));
        self.switches = false;
    }

    fn run_ovs_program(&self, place: &Namespaces, program: &str, args: impl IntoArgs) -> String {
        let call = TestCommand::new(place, program, args).env("OVS_RUNDIR", &self.directory);
        call.run().status(0).out
    }

    fn db_option(&self) -> String {
        format!("--db=unix:{}", self.socket().display())
    }

    /// The directory of the sockets, for `OVS_RUNDIR`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn socket(&self) -> PathBuf {
        self.directory.join("db.sock")
    }

    /// Runs ovs-vsctl without checking its status. Does not wait for ovs-vswitchd if that is not
    /// running.
    pub fn try_vsctl(&self, place: &Namespaces, line: &str) -> RunOutput {
        let mut words = vec![self.db_option()];
        if !self.switches {
            words.push("--no-wait".into());
        }
        words.extend(shlex::split(line).unwrap());
        let call = TestCommand::new(place, "ovs-vsctl", words.as_slice());
        call.env("OVS_RUNDIR", &self.directory).run()
    }

    /// Dumps the columns that netpipe could have changed, one line per row.
    pub fn dump_database(&self, place: &Namespaces) -> Vec<String> {
        let mut lines = Vec::new();
        for (table, columns) in [
            ("Bridge", "name,datapath_type,external_ids,other_config,stp_enable"),
            ("Port", "name,tag,trunks,vlan_mode,external_ids"),
            ("Interface", "name,type,options,external_ids,mtu_request"),
        ] {
            let line = format!("--format=csv --no-heading --columns={columns} list {table}");
            let out = self.try_vsctl(place, &line).status(0).out;
            lines.extend(out.lines().map(|row| format!("{table} {row}")));
        }
        lines.sort();
        lines
    }
}

impl Drop for TestOvs {
    fn drop(&mut self) {
        // Kill ovs-vswitchd first, because it would wait for its database.
        kill_by_pidfile(&self.directory.join("switch.pid"));
        kill_by_pidfile(&self.directory.join("server.pid"));
    }
}

/// Kills the process in a PID file, without waiting for it. If it has already exited, another
/// test's process may have its PID by now.
fn kill_by_pidfile(pidfile: &Path) {
    if let Ok(text) = fs::read_to_string(pidfile) {
        let pid: i32 = text.trim().parse().unwrap();
        let name = fs::read_to_string(format!("/proc/{pid}/comm"));
        if name.is_ok_and(|name| name.starts_with("ovs")) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        let _ = fs::remove_file(pidfile);
    }
}
