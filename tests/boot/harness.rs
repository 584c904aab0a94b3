//! The test machine itself behaves as the other tests assume.

use std::fs;
use std::process::Command;

use crate::machine::{Addressing, LAN_ADDRESS, Machine, NetworkConfigTool};

#[test]
fn a_machine_keeps_its_disk_over_boots_and_leaves_nothing() {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Dhcp);
    let boot = || machine.sh("netpipe --version >&2; cat /proc/sys/kernel/random/boot_id");
    let first = boot();
    machine.power_cycle();
    assert_ne!(boot(), first);
    machine.until_on_router(&format!("ping -c 1 -W 1 {LAN_ADDRESS}"));
    machine.assert_no_failed_units();
    let name = machine.name().to_owned();
    drop(machine);
    let mut left = Command::new("grep");
    left.args(["-lsE", &format!("netpipe-boot-{name}(/|$)")]);
    let processes = fs::read_dir("/proc").unwrap().flatten();
    left.args(processes.map(|process| process.path().join("cgroup")));
    assert_eq!(String::from_utf8_lossy(&left.output().unwrap().stdout), "");
}
