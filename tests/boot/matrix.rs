//! A host with everything on it (`scene.sh`) is the same after a reboot and after a power cut: alone,
//! and then as a member of a shared store.

use crate::machine::Addressing::{self, Dhcp, Late, Static};
use crate::machine::Machine;
use crate::machine::Manager::{self, Ifupdown, NetworkManager, Networkd};

const SCENE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/boot/scene.sh");

fn comes_back(manager: Manager, addressing: Addressing) {
    let machine = Machine::start();
    machine.configure(manager, addressing);
    machine.copy(SCENE, "/usr/local/bin/scene");
    machine.sh("scene make");
    let state = machine.until("scene state");
    let is_whole = |when: &str| {
        assert_eq!(machine.until("scene state"), state, "{when}");
        machine.until_on_lan(&format!("'{SCENE}' reach '{state}' # {when}"));
        machine.until(&format!("scene check # {when}"));
        machine.no_unit_has_failed();
    };
    is_whole("at first");
    for role in ["alone", "as a member"] {
        if role != "alone" {
            machine.sh("scene member");
        }
        machine.reboot();
        is_whole(&format!("after a reboot {role}"));
        machine.power_cut();
        is_whole(&format!("after a power cut {role}"));
    }
}

macro_rules! rows {
    ($($name:ident: $manager:expr, $addressing:expr;)*) => {$(
        #[test]
        fn $name() {
            comes_back($manager, $addressing);
        }
    )*};
}

rows! {
    networkd_late: Networkd, Late;
    network_manager_dhcp: NetworkManager, Dhcp;
    ifupdown_static: Ifupdown, Static;
    networkd_static: Networkd, Static;
    networkd_dhcp: Networkd, Dhcp;
    network_manager_static: NetworkManager, Static;
    network_manager_late: NetworkManager, Late;
    ifupdown_dhcp: Ifupdown, Dhcp;
    ifupdown_late: Ifupdown, Late;
}
