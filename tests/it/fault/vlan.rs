//! Faults in operations on bridges with VLANs. These need the emulated machine, where a full
//! snapshot takes seconds, so only the host's links, VLANs and records are compared.

use crate::support::{Host, needs};

struct Plan {
    setup: fn(&Host),
    command: &'static str,
    /// Takes a host from after the operation back to before it.
    reset: fn(&Host),
    /// Whether the operation is a teardown, which a failure does not undo and a repetition completes.
    teardown: bool,
    /// The minimum number of steps.
    least: u32,
}

/// The host's links, bridges and VLANs, and the addresses and states of the records.
pub(super) fn dump_vlans_and_records(host: &Host) -> String {
    let kernel = host.sh("ip -j -d link | jq -r '.[] | [.ifname, .master, .ifalias, \
         .linkinfo.info_data.vlan_filtering, .linkinfo.info_data.vlan_protocol] | @tsv' | sort; \
         bridge -j -compressvlans vlan | jq -c '.[]' | sort");
    let records = host.netpipe("list --json").status(0).out;
    let lines = records.lines().filter(|line| !line.contains("\"kernel\""));
    lines.fold(kernel, |all, line| all + line + "\n")
}

impl Plan {
    /// Injects a failure, and a SIGKILL followed by `gc`, at every point. Ctrl-C is handled like a
    /// failure, so it is tried once.
    fn survives_every_fault(&self) {
        let host = Host::new();
        (self.setup)(&host);
        let before = dump_vlans_and_records(&host);
        host.netpipe(self.command).status(0);
        let after = dump_vlans_and_records(&host);
        assert_ne!(before, after);
        (self.reset)(&host);
        assert_eq!(dump_vlans_and_records(&host), before);
        let broken = |fault: &str| host.command(self.command).inject_fault(fault).run();
        for nth in 1.. {
            let run = broken(&format!("fail:{nth}"));
            if run.code() == Some(0) {
                assert_eq!(dump_vlans_and_records(&host), after);
                assert!(nth > self.least, "only {} points", nth - 1);
                break;
            }
            run.status(1);
            self.is_undone_or_completed(&host, &before, &after);
            // Only every other point, because each takes seconds in the emulated machine.
            if nth % 2 == 0 {
                continue;
            }
            broken(&format!("kill:{nth}")).assert_killed();
            host.netpipe("gc").status(0);
            // After gc, the operation must be either undone or complete.
            if dump_vlans_and_records(&host) != before {
                assert_eq!(dump_vlans_and_records(&host), after, "kill:{nth}");
            }
            host.netpipe(self.command).status(0);
            assert_eq!(dump_vlans_and_records(&host), after, "kill:{nth}");
            (self.reset)(&host);
        }
        (self.reset)(&host);
        broken("int:2").status(if self.teardown { 0 } else { 130 });
        self.is_undone_or_completed(&host, &before, &after);
    }

    fn is_undone_or_completed(&self, host: &Host, before: &str, after: &str) {
        if self.teardown {
            host.netpipe(self.command).status(0);
            assert_eq!(dump_vlans_and_records(host), after);
            (self.reset)(host);
        }
        assert_eq!(dump_vlans_and_records(host), before);
    }
}

fn container(host: &Host) {
    host.add_container("blue");
}

fn detach(host: &Host) {
    host.netpipe("detach netns:blue --all").status(0);
}

#[test]
fn vlan_attach_to_a_missing_bridge_survives_faults() {
    if !needs("vlan_filtering") {
        return;
    }
    Plan {
        setup: container,
        command: "attach netns:blue br0 none --vlan 10",
        reset: detach,
        teardown: false,
        // Steps: reservation, bridge, alias, up, filtering, pair, VLANs, alias, up, commit.
        least: 10,
    }
    .survives_every_fault();
}

/// Adds a container and a foreign bridge.
fn foreign(host: &Host) {
    container(host);
    host.sh("ip link add br9 address 02:00:00:00:00:09 type bridge && ip link set br9 up");
}

const FOREIGN: &str = "attach netns:blue br9 none --trunk 10,native=5 --vlan-filtering";

#[test]
fn vlan_attach_to_a_foreign_bridge_survives_faults() {
    if !needs("vlan_filtering") {
        return;
    }
    Plan {
        setup: foreign,
        command: FOREIGN,
        reset: detach,
        teardown: false,
        // Steps: reservation, filtering, pair, VLANs, alias, up, commit.
        least: 7,
    }
    .survives_every_fault();
}

#[test]
fn detach_from_a_foreign_bridge_survives_faults() {
    if !needs("vlan_filtering") {
        return;
    }
    Plan {
        setup: |host| {
            foreign(host);
            host.netpipe(FOREIGN).status(0);
        },
        command: "detach netns:blue",
        reset: |host| {
            host.netpipe(FOREIGN).status(0);
        },
        teardown: true,
        // Steps: link, filtering.
        least: 2,
    }
    .survives_every_fault();
}

#[test]
fn bridge_add_with_vlan_filtering_survives_faults() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    const COMMAND: &str = "bridge add lan0 --vlan-filtering --vlan-protocol 802.1ad --port port0";
    host.sh("ip link add port0 type veth peer name port1");
    let before = dump_vlans_and_records(&host);
    host.netpipe(COMMAND).status(0);
    let after = dump_vlans_and_records(&host);
    host.netpipe("bridge del lan0").status(0);
    for nth in 1.. {
        let run = host.command(COMMAND).inject_fault(&format!("fail:{nth}")).run();
        if run.code() == Some(0) {
            assert!(nth > 6, "only {} points", nth - 1);
            break;
        }
        assert_eq!(dump_vlans_and_records(&host), before);
        // A bridge has no record: the same command again completes it.
        let call = host.command(COMMAND).inject_fault(&format!("kill:{nth}"));
        call.run().assert_killed();
        host.netpipe(COMMAND).status(0);
        assert_eq!(dump_vlans_and_records(&host), after, "kill:{nth}");
        host.netpipe("bridge del lan0").status(0);
    }
}

#[test]
fn vlan_repair_survives_faults() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    container(&host);
    host.netpipe("attach netns:blue br0 none --vlan 10 --host-ifname blue0").status(0);
    let good = dump_vlans_and_records(&host);
    let damage = || {
        host.sh("bridge vlan add dev blue0 vid 1 pvid untagged && \
             ip link set br0 type bridge vlan_filtering 0");
        dump_vlans_and_records(&host)
    };
    let damaged = damage();
    for fault in ["fail:1", "fail:2", "int:1", "int:2"] {
        let run = host.command("check --repair").inject_fault(fault).run();
        assert_ne!(run.code(), Some(0), "{fault}");
        assert_eq!(dump_vlans_and_records(&host), damaged, "{fault}");
    }
    for fault in ["kill:1", "kill:2"] {
        host.command("check --repair").inject_fault(fault).run().assert_killed();
        host.netpipe("check --repair").status(0);
        assert_eq!(dump_vlans_and_records(&host), good, "{fault}");
        damage();
    }
}
