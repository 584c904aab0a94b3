//! A host with every feature in use (`scene.sh`) is the same after a reboot and after a power cut.
//! It goes through one of them alone, and the other as a member of a shared store. The rows
//! alternate, so that each network manager and each addressing meets both events in both roles.

use crate::machine::Addressing::{self, Dhcp, Late, Static};
use crate::machine::Machine;
use crate::machine::NetworkConfigTool::{self, Ifupdown, NetworkManager, Networkd};

const SCENE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/boot/scene.sh");

/// A name, and a way to restart the machine.
type End = (&'static str, fn(&Machine));

const REBOOT: End = ("a reboot", Machine::reboot);
const CUT: End = ("a power cut", Machine::power_cycle);

fn comes_back(manager: NetworkConfigTool, addressing: Addressing, alone: End, as_member: End) {
    let machine = Machine::start();
    machine.configure_eth0(manager, addressing);
    machine.copy_in(SCENE, "/usr/local/bin/scene");
    machine.sh("scene make");
    let state = machine.until("scene state");
    let is_whole = |when: &str| {
        assert_eq!(machine.until("scene state"), state, "{when}");
        machine.until_on_router(&format!("'{SCENE}' reach '{state}' # {when}"));
        machine.until(&format!("scene check # {when}"));
        machine.assert_no_failed_units();
    };
    is_whole("at first");
    let survives = |(name, end): End, role: &str| {
        end(&machine);
        is_whole(&format!("after {name} {role}"));
    };
    survives(alone, "alone");
    machine.sh("scene member");
    survives(as_member, "as a member");
}

macro_rules! rows {
    ($($name:ident: $($argument:expr),*;)*) => {$(
        #[test]
        fn $name() {
            comes_back($($argument),*);
        }
    )*};
}

rows! {
    networkd_static: Networkd, Static, REBOOT, CUT;
    networkd_dhcp: Networkd, Dhcp, CUT, REBOOT;
    networkd_late: Networkd, Late, REBOOT, CUT;
    network_manager_static: NetworkManager, Static, CUT, REBOOT;
    network_manager_dhcp: NetworkManager, Dhcp, REBOOT, CUT;
    network_manager_late: NetworkManager, Late, CUT, REBOOT;
    ifupdown_static: Ifupdown, Static, REBOOT, CUT;
    ifupdown_dhcp: Ifupdown, Dhcp, CUT, REBOOT;
    ifupdown_late: Ifupdown, Late, REBOOT, CUT;
}
