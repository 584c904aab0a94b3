use super::interfaces::{BridgeForwardingSettings, HostInterface, InterfaceRole};
use super::simulate::{HostIpConfigEntry, HostIpKind, HostNetworkModel};
use netpipe_plan::step::nic_subinterface_step::{NewVlanLink, NicSubinterfaceStep};
use netpipe_plan::{HostIpConfigStep, Step, TunnelStep, VlanStep};
use netpipe_spec::{IfName, Mac, PortVlans, VlanId, VlanProtocol, VlanSet};

fn name(text: &str) -> IfName {
    text.parse().unwrap()
}

fn vlan(id: u16) -> VlanId {
    VlanId::new(id).unwrap()
}

/// Somebody else's `br0` with the NIC `eth0` and the VLAN interface `br0.20`, and an address on `link`.
fn host_with_address_on(link: &str) -> HostNetworkModel {
    let mut host = HostNetworkModel::default();
    let bridge = InterfaceRole::Bridge(BridgeForwardingSettings::default());
    let upper = InterfaceRole::Vlan { lower: "br0".into(), tag: (vlan(20), VlanProtocol::Dot1q) };
    add(&mut host, "br0", bridge).mac = Some(Mac([4; 6]));
    add(&mut host, "br0.20", upper).mac = Some(Mac([4; 6]));
    add_port(&mut host, "eth0", InterfaceRole::Nic).mac = Some(Mac([4; 6]));
    host.addresses.push(Some(HostIpConfigEntry {
        link: link.into(),
        ip: "192.0.2.10/24".parse().unwrap(),
        kind: HostIpKind::Address,
        is_requested: false,
        is_vital: false,
        gateways: Vec::new(),
        gateway_ports: Vec::new(),
    }));
    host
}

fn add<'a>(
    host: &'a mut HostNetworkModel,
    name: &str,
    role: InterfaceRole,
) -> &'a mut HostInterface {
    let interface = HostInterface {
        is_created_by_netpipe: role == InterfaceRole::Tunnel,
        role,
        vlans: Some(PortVlans::for_access_port(VlanId::DEFAULT)),
        is_up: true,
        has_carrier: true,
        ..HostInterface::default()
    };
    host.interfaces.0.entry(name.into()).or_insert(interface)
}

fn add_port<'a>(
    host: &'a mut HostNetworkModel,
    name: &str,
    role: InterfaceRole,
) -> &'a mut HostInterface {
    let port = add(host, name, role);
    port.master = Some("br0".into());
    port
}

fn address(host: &mut HostNetworkModel) -> &mut HostIpConfigEntry {
    host.addresses[0].as_mut().unwrap()
}

fn allows(host: &HostNetworkModel, step: Step) -> bool {
    host.guard_steps(vec![step]).is_ok()
}

fn release(port: &str) -> Step {
    Step::build_master_change_step(&name(port), None, Some(&name("br0")))
}

fn delete_tunnel() -> Step {
    Step::Tunnel(TunnelStep::Del { name: name("wan"), mark: None, group: 0 })
}

/// Every way in which a port can be in the VLANs 1 and 20.
fn list_memberships() -> Vec<PortVlans> {
    let mut memberships = Vec::new();
    for choice in 0..27 {
        let mut vlans = PortVlans::default();
        for (id, membership) in [(1, choice % 3), (20, choice / 3 % 3)] {
            if membership > 0 {
                vlans.add(&VlanSet::from_iter([vlan(id)]), membership == 2);
            }
        }
        vlans.pvid = [None, Some(vlan(1)), Some(vlan(20))][choice / 9];
        if vlans.pvid.is_none_or(|pvid| vlans.contains(pvid)) {
            memberships.push(vlans);
        }
    }
    memberships
}

#[test]
fn filtering_is_allowed_exactly_if_the_frames_on_the_wire_stay_the_same() {
    for inner in list_memberships() {
        for uplink in list_memberships() {
            let passes_tagged = inner.tagged.contains(vlan(20)) && uplink.tagged.contains(vlan(20));
            let passes_untagged = inner.pvid.is_some_and(|id| uplink.untagged.contains(id))
                && uplink.pvid.is_some_and(|id| inner.untagged.contains(id));

            for (link, expected) in [("br0.20", passes_tagged), ("br0", passes_untagged)] {
                let mut host = host_with_address_on(link);
                host.interfaces.0.get_mut("br0").unwrap().vlans = Some(inner.clone());
                host.interfaces.0.get_mut("eth0").unwrap().vlans = Some(uplink.clone());
                let step = Step::Vlan(VlanStep::build_enable_vlan_filtering_step(&name("br0")));
                assert_eq!(allows(&host, step), expected, "{link}: {inner}; {uplink}");
            }
        }
    }
}

#[test]
fn the_port_with_the_gateway_stays_and_a_tunnel_replaces_no_nic() {
    let mut host = host_with_address_on("br0");
    add_port(&mut host, "wan", InterfaceRole::Tunnel);
    assert!(!allows(&host, release("eth0")));
    assert!(allows(&host, delete_tunnel()));

    add_port(&mut host, "eth1", InterfaceRole::Nic);
    address(&mut host).is_vital = true;
    assert!(!allows(&host, release("eth0")) && !allows(&host, release("eth1")));
    for gateway_port in ["eth0", "eth1", "wan"] {
        address(&mut host).gateway_ports = vec![gateway_port.into()];
        assert_eq!(allows(&host, release("eth0")), gateway_port != "eth0");
        assert_eq!(allows(&host, release("eth1")), gateway_port != "eth1");
        assert_eq!(allows(&host, delete_tunnel()), gateway_port != "wan");
    }
}

#[test]
fn a_requested_address_is_protected_only_while_a_route_leaves_the_host_from_it() {
    let mut host = host_with_address_on("br0");
    add_port(&mut host, "router", InterfaceRole::Guest);
    address(&mut host).is_requested = true;
    assert!(allows(&host, release("eth0")));

    address(&mut host).is_vital = true;
    assert!(!allows(&host, release("eth0")));

    address(&mut host).gateway_ports = vec!["router".into()];
    assert!(allows(&host, release("eth0")));
}

#[test]
fn a_vlan_interface_on_the_uplink_takes_only_its_own_tag() {
    let host = host_with_address_on("br0.20");
    for (id, protocol, expected) in [
        (20, VlanProtocol::Dot1q, false),
        (20, VlanProtocol::Dot1ad, true),
        (30, VlanProtocol::Dot1q, true),
    ] {
        let step = Step::Nic(NicSubinterfaceStep::AddVlan(NewVlanLink {
            name: name("eth0.x"),
            parent: name("eth0"),
            id: vlan(id),
            protocol,
            mark: String::new(),
        }));
        assert_eq!(allows(&host, step), expected);
    }
}

#[test]
fn a_port_with_a_lower_mac_does_not_give_it_to_the_bridge() {
    for (byte, is_pinned) in [(2, true), (6, false)] {
        let mut host = host_with_address_on("br0");
        add(&mut host, "eth1", InterfaceRole::Nic).mac = Some(Mac([byte; 6]));
        let join = Step::build_master_change_step(&name("eth1"), Some(&name("br0")), None);

        let steps = host.guard_steps(vec![join]).unwrap();
        let pin = Step::Lan(HostIpConfigStep::SetMac {
            name: name("br0"),
            mac: Mac([4; 6]),
            before: Mac([4; 6]),
        });
        assert_eq!(steps[0] == pin, is_pinned);
    }
}

#[test]
fn bridges_in_a_ring_have_finitely_many_paths() {
    let mut host = host_with_address_on("br0");
    for (end, peer) in [("a", "b"), ("b", "a")] {
        add_port(&mut host, end, InterfaceRole::EntersBridge { port: peer.into() });
    }
    assert!(!allows(&host, release("eth0")));
}
