//! Stores which reused addresses `address_reuse` has cut off from which other hosts, and builds the
//! nftables rules that enforce that.
//!
//! A packet between hosts carries only the containers' addresses. So the rules recognise the other
//! host by the source MAC of an arriving frame, and by the next hop of a leaving packet.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::nft::{build_unhooked_chain, match_ifname, rule};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::agent::per_boot_state_dir_path;
use netpipe_context::records::membership::{FabricFileName, remove_dir_with_retries};
use netpipe_plan::router::names;
use netpipe_registry::record::encode;
use netpipe_spec::TenantName;
use netpipe_store::local::ensure_state_dir;
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    IpFamily, NftChain, NftDataType, NftExpr, NftRule, NftSet, NftValue, SetElement, SetKeyField,
};

/// The contents of [`FabricFileName::Blocked`]: for each tenant and reused address, the numbers of
/// the blocked hosts. The file preserves the blocks if the host boots while the store is
/// unreachable.
pub(crate) type BlockedHostsByReusedIp = BTreeMap<TenantName, BTreeMap<IpAddr, BlockedHosts>>;

/// The hosts that are blocked from one address, by host number, each with the cause of its block.
pub(crate) type BlockedHosts = BTreeMap<u16, AddressReuseCause>;

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AddressReuseCause {
    /// The store has a record of the address's release.
    Release,
    /// The address moved to another container during a store outage, so nothing is known about its
    /// owners before the outage.
    Outage,
}

/// Reads the blocklist, and prefers the copy in /run that a failed write has left.
pub(crate) fn read_reused_ip_blocklist_file(ctx: &Context) -> Result<BlockedHostsByReusedIp> {
    let unsaved = FabricFileName::Blocked
        .read_json(&per_boot_state_dir_path(&ctx.state_dir, "blocked"))
        .unwrap_or_default();
    let saved = FabricFileName::Blocked.read_json(&ctx.state_dir)?;
    Ok(unsaved.or(saved).unwrap_or_default())
}

/// Writes the blocklist if it has changed or has not reached the disk yet.
///
/// If the write fails, as on a full disk, the blocklist is kept in `/run` instead, because an
/// engine does not retry a failed container start.
pub(crate) fn write_reused_ip_blocklist_file(
    ctx: &Context,
    blocklist: &BlockedHostsByReusedIp,
    has_changed: bool,
) -> Result<()> {
    let bytes = encode(blocklist)?;
    let fallback_dir = per_boot_state_dir_path(&ctx.state_dir, "blocked");
    let needs_write = has_changed || fallback_dir.exists();
    if needs_write && FabricFileName::Blocked.write(&ctx.state_dir, &bytes).is_err() {
        ensure_state_dir(&fallback_dir)?;
        return FabricFileName::Blocked.write(&fallback_dir, &bytes);
    }

    // The disk is up to date, so a copy in /run must not hide it.
    remove_dir_with_retries(&fallback_dir)
}

pub(crate) fn build_host_and_reused_ip_sets(family: IpFamily) -> [NftSet; 2] {
    [build_inbound_reused_ip_block_set(family), build_outbound_reused_ip_block_set(family)]
}

/// Returns the set for arriving packets, whose sending host is known by the frame's source MAC.
fn build_inbound_reused_ip_block_set(family: IpFamily) -> NftSet {
    let name = NftSet::name_with_family_suffix("blocked-in", family);
    NftSet::new(name, &[NftDataType::Mac, NftDataType::Address(family)], &[])
}

/// Returns the set for leaving packets, whose receiving host is known by the route's next hop.
fn build_outbound_reused_ip_block_set(family: IpFamily) -> NftSet {
    let name = NftSet::name_with_family_suffix("blocked-out", family);
    NftSet::new(name, &[NftDataType::Address(family); 2], &[])
}

/// The names of the chains that check packets from other hosts, and packets to other hosts, against
/// the reused addresses.
pub const CHAIN_NAMES: [&str; 2] = ["reused-in", "reused-out"];

/// Returns the jump rules for a router's `forward` chain, which must come before the rule that
/// accepts replies, and the chains to which they jump.
pub(crate) fn build_reused_ip_nft_drop_rules() -> ([NftRule; 2], [NftChain; 2]) {
    let overlay = |side| match_ifname(side, names::routed_vxlan_ifname().as_str());
    // Drop a packet that would be forwarded from one host to another: after that detour, it would
    // appear to come from the wrong host.
    let drop_detour = rule!("the address has moved" => overlay(Destination), NftExpr::Drop);
    let mut arriving = vec![drop_detour];
    let mut leaving = Vec::new();

    for family in IpFamily::ALL {
        let drop_if_in = |set: NftSet, key| rule!("a reused address" => NftExpr::In(set.name, key), NftExpr::Drop);

        let sender_and_destination =
            vec![SetKeyField::SenderMac, SetKeyField::Address(family, Destination)];
        arriving
            .push(drop_if_in(build_inbound_reused_ip_block_set(family), sender_and_destination));
        let next_hop_and_source =
            vec![SetKeyField::NextHop(family), SetKeyField::Address(family, Source)];
        leaving.push(drop_if_in(build_outbound_reused_ip_block_set(family), next_hop_and_source));
    }

    let [arriving_chain, leaving_chain] = CHAIN_NAMES;
    let jump = |side, chain| rule!("reused addresses" => overlay(side), NftExpr::Jump(chain));
    let jumps = [jump(Source, arriving_chain), jump(Destination, leaving_chain)];
    let chains = [
        build_unhooked_chain(arriving_chain, arriving),
        build_unhooked_chain(leaving_chain, leaving),
    ];
    (jumps, chains)
}

pub(crate) fn build_host_and_reused_ip_elements(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Vec<SetElement>> {
    let mut blocklist = read_reused_ip_blocklist_file(ctx)?;
    let mut elements = Vec::new();
    for (ip, hosts) in blocklist.remove(tenant).unwrap_or_default() {
        let family = IpFamily::from_ip(ip);
        for host in hosts.into_keys() {
            let sender = NftValue::Mac(names::host_overlay_mac(host));
            let next_hop = NftValue::Address(names::overlay_next_hop_ip_of_host(host, family));
            elements.push(SetElement::new(
                build_inbound_reused_ip_block_set(family).name,
                &[sender, NftValue::Address(ip)],
                &[],
            ));
            elements.push(SetElement::new(
                build_outbound_reused_ip_block_set(family).name,
                &[next_hop, NftValue::Address(ip)],
                &[],
            ));
        }
    }
    Ok(elements)
}
