//! The ports of a bridge. The submodules `add` and `delete` put a host NIC into a bridge and take it
//! out again. This file has what they share, and looks ports and their records up.
//!
//! The addresses of a NIC stop working once it is a bridge port. So
//! `netpipe bridge port add br0 eth0 --take-address` moves the MAC, addresses and routes of `eth0`
//! to `br0`. The user may be logged in over that very NIC, which is why `add` is careful. It first
//! checks that the firewall treats both links alike. With `--confirm 10`, it also finds out which
//! gateways answer, and undoes the move unless they answer again within ten seconds. What has moved
//! is stored in a `NicPortRecord`, from which `delete` gives it back.
//!
//! A bridge thus has three kinds of ports, and `delete` treats each differently:
//! - A *recorded* port comes from `bridge port add`. It has a `NicPortRecord`, and gets its
//!   addresses back if they were moved.
//! - A *listed* port comes from `netpipe bridge add br0 --port eth1`. Just its name is in the
//!   bridge's record, from which it is deleted even if the link has gone.
//! - Any other port is simply released, unless it is one of netpipe's own links, such as a tunnel.
//!
//! *Unrecorded* covers the last two kinds.

mod add;
mod bridge_mac;
mod delete;
mod firewall_check;
mod network_managers;
mod preconditions;
mod repair;

pub(crate) use super::bridge_record::bridge_has_taken_over_nic_addresses;
pub use super::bridge_record::list_nic_port_records_of_bridge;
pub use add::{PortAddOutcome, add, dry_run_add};
pub use delete::{delete, dry_run_delete};
pub use preconditions::build_port_removal_hint;

use std::net::IpAddr;

use super::{linux_bridge, recorded_vlans};
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_lookup::network_manager::NetworkManagerAdvice;
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

#[derive(Debug, Clone)]
pub struct NicPortAddRequest {
    pub bridge: IfName,
    pub nic: IfName,
    /// Whether to move the NIC's addresses and routes to the bridge.
    pub take_addresses: bool,
    /// How many seconds to wait for the gateways to answer after the move. `None` skips that check.
    pub confirm_seconds: Option<u32>,
    /// Whether to reject moving the addresses if that would change what the firewall allows.
    pub check_firewall: bool,
}

impl NicPortAddRequest {
    /// Returns the `netpipe` command that adds the port, for a dry run that cannot plan its steps.
    pub fn to_shell_command(&self) -> String {
        let Self { bridge, nic, .. } = self;
        command!("netpipe bridge port add", bridge, nic)
            .append_literal_if(self.take_addresses, "--take-address")
            .into()
    }
}

/// One port of a bridge, with its record if `bridge port add` added it.
#[derive(Debug)]
pub struct ListedBridgePort {
    pub link: Link,
    pub record: Option<NicPortRecord>,
}

impl ListedBridgePort {
    /// Returns whether the port has netpipe's owner mark, as the links of attachments and tunnels
    /// do.
    pub fn port_has_netpipe_owner_mark(&self) -> bool {
        links::has_owner_mark(&self.link)
    }
}

/// Plans telling the neighbours that `addresses` are at `mac` on `dev`. Returns `None` if the MAC
/// is unknown.
fn plan_address_announcement(
    dev: &IfName,
    mac: Option<netpipe_spec::Mac>,
    addresses: Vec<IpAddr>,
) -> Option<Step> {
    let dev = dev.clone();
    let mac = mac?;
    let step = HostIpConfigStep::Announce { dev, mac, addresses };
    Some(Step::Lan(step))
}

/// Returns the names of the bridge and the NIC as they are, or will be, stored in the port's
/// record.
pub fn resolve_bridge_and_nic_names(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
) -> Result<(IfName, IfName)> {
    match find_record(ctx, bridge, nic)? {
        Some(record) => Ok((record.bridge, record.nic)),
        None => Ok((ctx.canonical_link_name(bridge)?, ctx.canonical_link_name(nic)?)),
    }
}

/// Returns advice on what the user must change so that the host's network manager does not
/// interfere with a recorded port.
pub fn build_network_manager_advice(
    ctx: &Context,
    record: &NicPortRecord,
) -> Result<Option<NetworkManagerAdvice>> {
    let snapshot = preconditions::read_links_of_record(ctx, record)?;
    Ok(network_managers::build_manager_reconfig_advice(record, &snapshot))
}

/// Returns advice on stopping the host's network manager from configuring a bridge port that has no
/// record.
pub fn build_unmanage_advice_by_nic_name(
    ctx: &Context,
    bridge: &IfName,
    nic: &IfName,
) -> Option<NetworkManagerAdvice> {
    let link = links::find(&mut ctx.open_host_netlink().ok()?, nic).ok()?;
    network_managers::build_unmanage_nic_advice(&link?, bridge, nic)
}

pub fn list(ctx: &Context, name: &IfName) -> Result<Vec<ListedBridgePort>> {
    let bridge = linux_bridge::require_bridge(ctx, name)?;
    let mut records = list_nic_port_records_of_bridge(ctx, name)?;
    let mut ports = Vec::new();
    for link in bridge.ports {
        let record_index = records.iter().position(|record| record.nic.as_str() == link.name);
        let record = record_index.map(|index| records.swap_remove(index));
        ports.push(ListedBridgePort { link, record });
    }
    Ok(ports)
}

pub fn find_record(ctx: &Context, bridge: &IfName, nic: &IfName) -> Result<Option<NicPortRecord>> {
    ctx.registry()?.get_record(&keys::bridge_port_key(&ctx.host, bridge, nic))
}

/// Fails if the bridge holds a NIC's addresses, which would be lost if the bridge were removed.
pub fn require_no_moved_addresses(ctx: &Context, bridge: &IfName) -> Result<()> {
    let records = list_nic_port_records_of_bridge(ctx, bridge)?;
    match records.iter().find(|record| record.moved.is_some()) {
        None => Ok(()),
        Some(NicPortRecord { nic, .. }) => {
            Err(Error::conflict(format!("it has the addresses of `{nic}`")).with_hint(format!(
                "return them first: {}",
                command!("netpipe bridge port del", bridge, nic)
            )))
        }
    }
}

/// Deletes the records of all NICs in the bridge, without touching the kernel.
pub fn delete_nic_port_records_of_bridge(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    for record in list_nic_port_records_of_bridge(ctx, bridge)? {
        registry.delete_record(&record)?;
    }
    Ok(())
}
