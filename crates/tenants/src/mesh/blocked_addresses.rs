//! The reused addresses that this host keeps apart from other hosts, and the routers' rules for them.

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

/// The contents of [`FabricFileName::Blocked`], which outlast a boot without the store: for each address, the numbers of
/// the hosts.
pub(crate) type BlockedHostsByReusedIp =
    BTreeMap<TenantName, BTreeMap<IpAddr, BTreeMap<u16, AddressReuseCause>>>;

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AddressReuseCause {
    /// The store has a record of the release.
    Release,
    /// The address has changed hands during an outage, which tells nothing of its holders before that.
    Outage,
}

pub(crate) fn read_reused_ip_blocklist_file(ctx: &Context) -> Result<BlockedHostsByReusedIp> {
    let unsaved = FabricFileName::Blocked
        .read_json(&per_boot_state_dir_path(&ctx.state_dir, "blocked"))
        .unwrap_or_default();
    let saved = FabricFileName::Blocked.read_json(&ctx.state_dir)?;
    Ok(unsaved.or(saved).unwrap_or_default())
}

/// Writes the blocks if they have changed, or are not on the disk yet. While that is full they wait in /run, because
/// an engine does not try a failed start again.
pub(crate) fn write_reused_ip_blocklist_file(
    ctx: &Context,
    all: &BlockedHostsByReusedIp,
    has_changed: bool,
) -> Result<()> {
    let bytes = encode(all)?;
    let spare = per_boot_state_dir_path(&ctx.state_dir, "blocked");
    let is_due = has_changed || spare.exists();
    match is_due.then(|| FabricFileName::Blocked.write(&ctx.state_dir, &bytes)) {
        Some(Err(_)) => {
            ensure_state_dir(&spare).map(|()| FabricFileName::Blocked.write(&spare, &bytes))?
        }
        _ => remove_dir_with_retries(&spare),
    }
}

/// The sets of the pairs of a host and an address, for the packets that arrive and for those that leave.
pub(crate) fn build_host_and_reused_ip_sets(family: IpFamily) -> [NftSet; 2] {
    let own = NftDataType::Address(family);
    [("blocked-in", NftDataType::Mac), ("blocked-out", own)].map(|(stem, host)| {
        NftSet::new(
            NftSet::name_with_family_suffix(stem, family),
            &[host, own],
            &[],
        )
    })
}

/// The chains for the packets from other hosts, and for those to them.
pub const CHAIN_NAMES: [&str; 2] = ["reused-in", "reused-out"];

/// The rules of a router's `forward` that come before it accepts answers, and the chains that they jump to.
pub(crate) fn build_reused_ip_nft_drop_rules() -> ([NftRule; 2], [NftChain; 2]) {
    let overlay = |end| match_ifname(end, names::routed_vxlan_ifname().as_str());
    // A packet that took a detour would seem to come from another host.
    let moved = rule!("the address has moved" => overlay(Destination), NftExpr::Drop);
    let mut chains = [
        regular_chain(CHAIN_NAMES[0], vec![moved]),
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
    let jump =
        |end| rule!("reused addresses" => overlay(end), NftExpr::Jump(CHAIN_NAMES[end as usize]));
    ([Source, Destination].map(jump), chains)
}

/// The elements that a tenant's router needs in those sets.
pub(crate) fn build_host_and_reused_ip_elements(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Vec<SetElement>> {
    let mut all = Vec::new();
    for (ip, hosts) in read_reused_ip_blocklist_file(ctx)?
        .remove(tenant)
        .unwrap_or_default()
    {
        for host in hosts.into_keys() {
            let ends = [
                NftValue::Mac(names::host_overlay_mac(host)),
                NftValue::Address(names::overlay_next_hop_ip_of_host(host, ip.is_ipv6())),
            ];
            let both = build_host_and_reused_ip_sets(IpFamily::from_ip(ip))
                .into_iter()
                .zip(ends);
            all.extend(
                both.map(|(set, host)| {
                    SetElement::new(set.name, &[host, NftValue::Address(ip)], &[])
                }),
            );
        }
    }
    Ok(all)
}
