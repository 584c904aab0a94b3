//! The scenes of tests/pages that need systemd or an engine. tests/it/docs/scenes.rs describes the scenes.

use std::process::Command;

use crate::checkout::{repo_root, require_env_var};
use crate::machine::{Addressing, Machine, NetworkConfigTool};
use crate::release::{Release, VERSION};

/// The parts of the repository that the scenes read.
const FILES: &str = "README.md docs scripts crates/host/src/setup tests/pages";

#[track_caller]
fn scene(machine: &Machine, name: &str) {
    let archive = tempfile::NamedTempFile::new().unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-cf").arg(archive.path()).args(FILES.split(' '));
    assert!(tar.current_dir(repo_root()).status().unwrap().success());
    machine.copy_in(archive.path(), "/repository/files.tar");
    machine
        .sh(&format!("cd /repository; tar -xf files.tar; DISPOSABLE_HOST=yes tests/pages/{name}"));
    machine.assert_no_failed_units();
}

#[test]
fn sh_blocks_for_tenants() {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    scene(&machine, "tenants.sh");
}

#[test]
fn sh_blocks_for_bridges_and_the_lan() {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::NetworkManager, Addressing::Dhcp);
    scene(&machine, "lan.sh");
}

#[test]
fn sh_blocks_for_a_shared_store() {
    let machine = Machine::start();
    let etcd = require_env_var("NETPIPE_TEST_ETCD35");
    for name in ["etcd", "etcdctl"] {
        machine.copy_in(format!("{etcd}/{name}"), &format!("/usr/local/bin/{name}"));
    }
    scene(&machine, "store.sh");
}

#[test]
fn sh_blocks_for_installing_and_removing() {
    let (machine, release) = (Machine::start_with_programs(&[]), Release::current());
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    let archive = format!("/release/netpipe-{VERSION}-linux-amd64.tar.gz");
    machine.copy_in(release.build_archive(), &archive);
    let package = format!("/release/netpipe_{VERSION}_amd64.deb");
    machine.copy_in(release.build_deb_package(), &package);
    scene(&machine, "install.sh");
}
