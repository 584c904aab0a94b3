//! A private host and its containers.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use netpipe_store::{Kv, LocalKv};
use tempfile::TempDir;

use super::{IntoArgs, Namespaces, RunOutput, Snapshot, TestCommand, TestOvs};
use crate::checkout;

/// The name every host has in its records, unless a test gives it another.
pub const DEFAULT_HOST_NAME: &str = "h1";

/// A private host: a network namespace, an empty /run and an empty state directory, all removed on
/// drop.
pub struct Host {
    /// Must be dropped first, because it finds its daemons by the PID files in `directory`.
    ovs: RefCell<Option<TestOvs>>,
    place: Namespaces,
    directory: TempDir,
    containers: RefCell<Vec<Container>>,
}

/// A container: a network namespace that its host knows as `netns:NAME`.
#[derive(Clone)]
pub struct Container {
    name: String,
    place: Arc<Namespaces>,
}

impl Host {
    pub fn new() -> Self {
        Self::in_namespaces(Namespaces::new_host()).with_loopback()
    }

    pub fn in_namespaces(place: Namespaces) -> Self {
        Self {
            place,
            directory: TempDir::with_prefix("netpipe-it-").unwrap(),
            containers: RefCell::default(),
            ovs: RefCell::default(),
        }
    }

    fn with_loopback(self) -> Self {
        self.sh("ip link set lo up");
        self
    }

    /// A temporary directory for the test's files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Starts an Open vSwitch on this host, which every command then finds.
    pub fn start_ovs(&self) {
        let directory = self.directory.path().join("ovs");
        *self.ovs.borrow_mut() = Some(TestOvs::start(&self.place, &directory, true));
    }

    /// Starts only ovsdb-server, without ovs-vswitchd.
    pub fn start_ovsdb(&self) {
        let directory = self.directory.path().join("ovs");
        *self.ovs.borrow_mut() = Some(TestOvs::start(&self.place, &directory, false));
    }

    /// Starts or kills ovs-vswitchd.
    pub fn set_vswitchd_running(&self, runs: bool) {
        let mut ovs = self.ovs.borrow_mut();
        let ovs = ovs.as_mut().expect("a database was started");
        if runs {
            ovs.start_vswitchd(&self.place);
        } else {
            ovs.stop_vswitchd();
        }
    }

    /// The directory of Open vSwitch's sockets, if it was started.
    pub fn ovs_rundir(&self) -> Option<PathBuf> {
        let ovs = self.ovs.borrow();
        ovs.as_ref().map(|ovs| ovs.directory().to_owned())
    }

    /// Runs ovs-vsctl, asserts success, and returns stdout.
    #[track_caller]
    pub fn vsctl(&self, line: &str) -> String {
        let ovs = self.ovs.borrow();
        let ovs = ovs.as_ref().expect("an Open vSwitch was started");
        ovs.try_vsctl(&self.place, line).status(0).out
    }

    pub fn state_dir(&self) -> PathBuf {
        self.directory.path().join("state")
    }

    pub fn namespaces(&self) -> &Namespaces {
        &self.place
    }

    pub fn add_container(&self, name: &str) -> Container {
        let container = Container {
            name: name.to_owned(),
            place: Arc::new(Namespaces::new_container().with_mounts_of(&self.place)),
        };
        self.set_netns_symlink(name, Some(&container.place.netns_path()));
        let mut all = self.containers.borrow_mut();
        all.retain(|other| other.name != name);
        all.push(container.clone());
        container
    }

    #[track_caller]
    pub fn get_container(&self, name: &str) -> Container {
        let all = self.containers.borrow();
        all.iter().find(|one| one.name == name).unwrap().clone()
    }

    /// Removes a container's name. The namespace lives until the last clone of the container is
    /// dropped.
    pub fn remove_container(&self, container: Container) {
        self.set_netns_symlink(&container.name, None);
        self.containers.borrow_mut().retain(|other| other.name != container.name);
        drop(container);
    }

    fn set_netns_symlink(&self, name: &str, target: Option<&str>) {
        let path = format!("/run/netns/{name}");
        self.place.run(|| {
            let _ = std::fs::remove_file(&path);
            if let Some(target) = target {
                // An engine's host shares /run with whoever runs the tests.
                std::fs::create_dir_all("/run/netns").unwrap();
                symlink(target, &path).unwrap();
            }
        });
    }

    /// Builds a netpipe command for this host, without running it.
    pub fn command(&self, args: impl IntoArgs) -> TestCommand<'_> {
        self.command_as(checkout::netpipe_binary(), args)
    }

    /// Like `command`, but runs netpipe by another path or name.
    pub fn command_as(&self, program: impl AsRef<OsStr>, args: impl IntoArgs) -> TestCommand<'_> {
        TestCommand::new(&self.place, program, args)
            .env("NETPIPE_STATE_DIR", self.state_dir())
            .env("NETPIPE_HOST", DEFAULT_HOST_NAME)
            .env("HOME", self.directory())
            .envs(self.ovs_rundir().map(|path| ("OVS_RUNDIR", path)))
    }

    #[track_caller]
    pub fn netpipe(&self, args: impl IntoArgs) -> RunOutput {
        self.command(args).run()
    }

    /// Runs a shell command on this host without checking its status.
    #[track_caller]
    pub fn try_sh(&self, command: &str) -> RunOutput {
        TestCommand::new(&self.place, "sh", ["-c", command]).run()
    }

    /// Runs a shell command on this host, asserts success, and returns stdout.
    #[track_caller]
    pub fn sh(&self, command: &str) -> String {
        self.try_sh(command).status(0).out
    }

    /// Everything that netpipe could have changed on this host and in its containers.
    #[track_caller]
    pub fn snapshot(&self) -> Snapshot {
        let mut snapshot = self.kernel_snapshot();
        snapshot.add_store(&self.state_dir());
        snapshot
    }

    /// Like `snapshot`, but without the store.
    #[track_caller]
    pub fn kernel_snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.add_namespace("host", &self.place);
        for container in self.containers.borrow().iter() {
            snapshot.add_namespace(&container.name, &container.place);
        }
        if let Some(ovs) = &*self.ovs.borrow() {
            snapshot.add_lines("Open vSwitch", ovs.dump_database(&self.place));
        }
        snapshot
    }

    /// Applies `change` to every value in the store.
    pub fn rewrite_store_values(&self, change: impl Fn(&str) -> String) {
        let store = LocalKv::open(&self.state_dir()).unwrap();
        for (key, value) in self.dump_store() {
            let value = change(&value);
            store.put(key.as_bytes(), value.as_bytes()).unwrap();
        }
    }

    pub fn dump_store(&self) -> Vec<(String, String)> {
        super::snapshot::dump_store(&self.state_dir()).unwrap_or_default()
    }
}

impl Container {
    pub fn netns_path(&self) -> String {
        self.place.netns_path()
    }

    pub fn namespaces(&self) -> &Namespaces {
        &self.place
    }

    /// Runs a shell command in the container without checking its status.
    #[track_caller]
    pub fn try_sh(&self, command: &str) -> RunOutput {
        TestCommand::new(&self.place, "sh", ["-c", command]).run()
    }

    /// Runs a shell command in the container, asserts success, and returns stdout.
    #[track_caller]
    pub fn sh(&self, command: &str) -> String {
        self.try_sh(command).status(0).out
    }

    /// Whether `address` answers a ping within a few seconds. Neighbour solicitations are retried
    /// only after a second, duplicate address detection takes another, and a route may be
    /// advertised later than the address.
    #[track_caller]
    pub fn eventually_reaches(&self, address: &str) -> bool {
        self.try_sh(&format!(
            "end=$(($(date +%s) + 8)); until ping -n -q -c 1 -W 1 {address}; do \
             [ $(date +%s) -lt $end ] || exit 1; done"
        ))
        .code()
            == Some(0)
    }

    /// Whether `address` answers a single ping.
    #[track_caller]
    pub fn reaches(&self, address: &str) -> bool {
        self.try_sh(&format!("ping -n -q -c 1 -W 1 {address}")).code() == Some(0)
    }
}
