//! Words the refusal of steps that would cut the host off, and the way to the user's goal.

use super::decide::PredictedConnectivityLoss;
use super::interfaces::InterfaceRole;
use super::simulate::{HostIpKind, HostNetworkModel};
use netpipe_base::{Error, ShellCommand, command, escape_and_truncate};
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{OvsStep, Step, VlanStep};
use netpipe_spec::{IfName, VlanId};

pub(super) fn cut_off_error(
    network: &HostNetworkModel,
    cut_off: &PredictedConnectivityLoss,
) -> Error {
    let address = &cut_off.address;
    let link = escape_and_truncate(&address.link);
    let ip = address.ip;
    let (what, removal) = match address.kind {
        HostIpKind::Address | HostIpKind::Autoconfigured => {
            (format!("address {ip} on"), command!("ip address del", ip, "dev", address.link))
        }
        HostIpKind::Route | HostIpKind::AdvertisedRoute => {
            (format!("route to {ip} on"), command!("ip route del", ip, "dev", address.link))
        }
        HostIpKind::Awaited => ("interface".into(), command!("ip link del", address.link)),
    };

    let (cause, hint) = explain_how_step_cuts_host_off(network, cut_off);
    let error = Error::conflict(format!("the host's {what} `{link}` would be cut off: {cause}"));
    hint.into_iter()
        .fold(error, Error::with_hint)
        .with_hint(format!("if the host does not need it: {removal}"))
}

/// Returns what the step does to the host, and a hint on how to do without that.
fn explain_how_step_cuts_host_off(
    network: &HostNetworkModel,
    cut_off: &PredictedConnectivityLoss,
) -> (String, Option<String>) {
    let is_own_address = |port: &IfName| cut_off.address.link == port.as_str();
    if let Some((_, peer)) = network.find_dropped_peer(&cut_off.step) {
        return (
            format!("its gateway is behind the peer {peer}"),
            Some("first move or delete the routes through that gateway".into()),
        );
    }

    match &cut_off.step {
        Step::Vlan(VlanStep::SetFiltering { bridge, .. }) => {
            explain_vlan_blocked_by_filtering(network, cut_off, bridge)
        }
        Step::Vlan(VlanStep::SetProtocol { bridge, .. }) => {
            (format!("`{bridge}` would filter by other tags"), None)
        }
        Step::Vlan(step @ VlanStep::SetPortVlans { port, .. }) => (
            format!("`{port}` would no longer pass its frames as it does now"),
            Some(format!(
                "if the host is meant to change its VLAN, do that first from its console: {}",
                Vec::from_iter(step.to_shell_command().lines()).join(" && ")
            )),
        ),
        Step::SetMaster { name, master: Some(bridge), .. } if is_own_address(name) => (
            format!("the frames of a port go to its bridge, `{bridge}`"),
            Some(format!(
                "move it to the bridge instead: {}",
                command!("netpipe bridge port add", bridge, name, "--take-address")
            )),
        ),
        Step::Ovs(OvsStep::AddPort { port, .. }) if is_own_address(&port.name) => {
            (format!("the frames of a port go to its bridge, `{}`", port.bridge), None)
        }
        Step::SetMaster { name, .. } | Step::Ovs(OvsStep::DelPort { name, .. }) => {
            (format!("its frames pass `{name}`"), None)
        }
        Step::Ovs(OvsStep::SetBridge { name, .. }) => (
            format!("a new spanning tree blocks the ports of `{name}` for 30 seconds"),
            Some(format!(
                "if the host can bear that, first run: {}",
                command!("ovs-vsctl set bridge", name, "stp_enable=true")
            )),
        ),
        Step::Nic(NicSubinterfaceStep::AddVlan(vlan)) => {
            let parent = network.interfaces.get(vlan.parent.as_str());
            let bridge = parent.and_then(|parent| parent.master.as_ref());
            (
                format!("`{}` would take VLAN {} from it", vlan.name, vlan.id),
                bridge.map(|bridge| {
                    let bridge = escape_and_truncate(bridge);
                    format!("attach to `{bridge}` instead of its port `{}`", vlan.parent)
                }),
            )
        }
        Step::AddLink(_) => {
            ("a macvlan in mode `passthru` takes all frames".into(), Some("omit --mode".into()))
        }
        Step::DelAddress { .. } => ("it would be removed".into(), None),
        _ => ("it needs a link that would be removed or changed".into(), None),
    }
}

/// Names the VLAN that filtering would stop, with the commands that let it pass.
fn explain_vlan_blocked_by_filtering(
    network: &HostNetworkModel,
    cut_off: &PredictedConnectivityLoss,
    bridge: &IfName,
) -> (String, Option<String>) {
    let interface = network.interfaces.get(bridge.as_str());
    let protocol = match interface.map(|bridge| &bridge.role) {
        Some(InterfaceRole::Bridge(forwarding)) => Some(forwarding.protocol),
        _ => None,
    };

    // Without filtering, the frame has the same tags at the bridge and at the next hop, its port.
    let mut members = Vec::new();
    let mut tag = None;
    for path in &cut_off.paths {
        let mut hops = path.hops().skip_while(|hop| hop.link != bridge.as_str());
        if let Some(port) = hops.nth(1) {
            tag = port.tags.first().filter(|tag| Some(tag.1) == protocol);
            members.push(port.link.as_str());
        }
    }
    members.dedup();
    members.push(bridge.as_str());

    let vlan = tag.map_or(VlanId::DEFAULT, |tag| tag.0);
    members.retain(|member| {
        let vlans = network.interfaces.get(member).and_then(|member| member.vlans.as_ref());
        !vlans.is_some_and(|vlans| match tag {
            Some(_) => vlans.tagged.contains(vlan),
            None => vlans.pvid == Some(vlan) && vlans.untagged.contains(vlan),
        })
    });
    let mut commands = ShellCommand::default();
    for member in members {
        let add_vlan = command!("netpipe vlan add", bridge, member, vlan)
            .append_literal_if(tag.is_none(), "--pvid --untagged");
        commands = commands.and_then(&add_vlan);
    }

    let frames = match tag {
        Some(_) => format!("VLAN {vlan}"),
        None => "its untagged frames".into(),
    };
    (
        format!("with VLAN filtering, `{bridge}` would drop {frames}"),
        Some(format!("let that pass first: {commands}")),
    )
}
