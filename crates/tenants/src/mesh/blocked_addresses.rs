//! Stores which reused addresses this host blocks from which other hosts, and builds the routers'
//! nftables rules that enforce the blocks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::nft::{match_ifname, regular_chain, rule};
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
pub(crate) type BlockedHostsByReusedIp =
    BTreeMap<TenantName, BTreeMap<IpAddr, BTreeMap<u16, AddressReuseCause>>>;

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AddressReuseCause {
    /// The store has a record of the address's release.
    Release,
    /// The address moved to another container during a store outage, so nothing is known about its
    /// owners before the outage.
    Outage,
}

pub(crate) fn read_reused_ip_blocklist_file(ctx: &Context) -> Result<BlockedHostsByReusedIp> {
    let unsaved = FabricFileName::Blocked
        .read_json(&per_boot_state_dir_path(&ctx.state_dir, "blocked"))
        .unwrap_or_default();
    let saved = FabricFileName::Blocked.read_json(&ctx.state_dir)?;
    Ok(unsaved.or(saved).unwrap_or_default())
}

/// Writes the blocklist if it has changed or has not reached the disk yet. If the write fails, as
/// on a full disk, the blocklist is kept in /run instead, because an engine does not retry a failed
/// container start.
pub(crate) fn write_reused_ip_blocklist_file(
    ctx: &Context,
    blocklist: &BlockedHostsByReusedIp,
    has_changed: bool,
) -> Result<()> {
    let bytes = encode(blocklist)?;
    let fallback_dir = per_boot_state_dir_path(&ctx.state_dir, "blocked");
    let needs_write = has_changed || fallback_dir.exists();
    if needs_write
        && FabricFileName::Blocked
            .write(&ctx.state_dir, &bytes)
            .is_err()
    {
        ensure_state_dir(&fallback_dir)?;
        return FabricFileName::Blocked.write(&fallback_dir, &bytes);
    }
    remove_dir_with_retries(&fallback_dir)
}

/// Returns the two nftables sets of blocked pairs of host and address: for arriving packets, and
/// for leaving packets.
pub(crate) fn build_host_and_reused_ip_sets(family: IpFamily) -> [NftSet; 2] {
    let address_type = NftDataType::Address(family);
    [
        ("blocked-in", NftDataType::Mac),
        ("blocked-out", address_type),
    ]
    .map(|(stem, host_type)| {
        NftSet::new(
            NftSet::name_with_family_suffix(stem, family),
            &[host_type, address_type],
            &[],
        )
    })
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
    let mut chains = [
        regular_chain(CHAIN_NAMES[0], vec![drop_detour]),
        regular_chain(CHAIN_NAMES[1], Vec::new()),
    ];

    for family in IpFamily::ALL {
        let keys = [
            [
                SetKeyField::SenderMac,
                SetKeyField::Address(family, Destination),
            ],
            [
                SetKeyField::NextHop(family),
                SetKeyField::Address(family, Source),
            ],
        ];
        for ((set, key), chain) in build_host_and_reused_ip_sets(family)
            .into_iter()
            .zip(keys)
            .zip(&mut chains)
        {
            let blocked =
                rule!("a reused address" => NftExpr::In(set.name, key.into()), NftExpr::Drop);
            chain.rules.push(blocked);
        }
    }

    let jump = |side| rule!("reused addresses" => overlay(side), NftExpr::Jump(CHAIN_NAMES[side as usize]));
    ([Source, Destination].map(jump), chains)
}

/// Returns the elements that a tenant's router needs in its sets of blocked pairs of host and
/// reused address.
pub(crate) fn build_host_and_reused_ip_elements(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Vec<SetElement>> {
    let mut elements = Vec::new();
    for (ip, hosts) in read_reused_ip_blocklist_file(ctx)?
        .remove(tenant)
        .unwrap_or_default()
    {
        for host in hosts.into_keys() {
            let host_keys = [
                NftValue::Mac(names::host_overlay_mac(host)),
                NftValue::Address(names::overlay_next_hop_ip_of_host(
                    host,
                    IpFamily::from_ip(ip),
                )),
            ];
            let sets_with_keys = build_host_and_reused_ip_sets(IpFamily::from_ip(ip))
                .into_iter()
                .zip(host_keys);
            elements.extend(
                sets_with_keys.map(|(set, host)| {
                    SetElement::new(set.name, &[host, NftValue::Address(ip)], &[])
                }),
            );
        }
    }
    Ok(elements)
}
