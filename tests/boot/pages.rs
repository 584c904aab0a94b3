//! The scenes of tests/pages that need systemd or an engine. tests/it/docs/scenes.rs describes the scenes.

use std::process::Command;

use crate::checkout::{provided, root};
use crate::machine::{Addressing, Machine, Manager};
use crate::release::{Release, VERSION};

/// The parts of the repository that the scenes read.
const FILES: &str = "README.md docs scripts crates/host/src/setup tests/pages";

#[track_caller]
fn scene(machine: &Machine, name: &str) {
    let archive = tempfile::NamedTempFile::new().unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-cf").arg(archive.path()).args(FILES.split(' '));
    assert!(tar.current_dir(root()).status().unwrap().success());
    machine.copy(archive.path(), "/repository/files.tar");
    machine.sh(&format!(
        "cd /repository; tar -xf files.tar; DISPOSABLE_HOST=yes tests/pages/{name}"
    ));
    machine.no_unit_has_failed();
}

#[test]
fn sh_blocks_for_tenants() {
    let machine = Machine::start();
    machine.configure(Manager::Networkd, Addressing::Static);
    scene(&machine, "tenants.sh");
}

#[test]
fn sh_blocks_for_bridges_and_the_lan() {
    let machine = Machine::start();
    machine.configure(Manager::NetworkManager, Addressing::Dhcp);
    scene(&machine, "lan.sh");
}

#[test]
fn sh_blocks_for_a_shared_store() {
    let machine = Machine::start();
    let etcd = provided("NETPIPE_TEST_ETCD35");
    for name in ["etcd", "etcdctl"] {
        machine.copy(format!("{etcd}/{name}"), &format!("/usr/local/bin/{name}"));
    }
    scene(&machine, "store.sh");
}

#[test]
fn sh_blocks_for_installing_and_removing() {
    let (machine, release) = (Machine::with(&[]), Release::current());
    machine.configure(Manager::Networkd, Addressing::Static);
    let archive = format!("/release/netpipe-{VERSION}-linux-amd64.tar.gz");
    machine.copy(release.archive(), &archive);
    let package = format!("/release/netpipe_{VERSION}_amd64.deb");
    machine.copy(release.package(), &package);
    scene(&machine, "install.sh");
}
