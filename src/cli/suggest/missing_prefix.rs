//! Completes an address of `attach` that lacks its prefix length, from a netmask or from the link.

use std::ffi::OsString;
use std::net::IpAddr;

use ipnetwork::{IpNetwork, ip_mask_to_prefix};

use super::attach_mistakes::Diagnosis;
use crate::cli::parse_args;
use netpipe_base::Result;
use netpipe_context::{Context, OriginalAttachArgv, StoreAccessMode, links};
use netpipe_spec::IfName;
use netpipe_sys::signal::Interrupt;

const FIRST_ADDRESS_POSITION: usize = 2;

/// Diagnoses `attach web net:shop 10.1.0.5` and `attach web br0 10.0.0.5 255.255.255.0`.
pub(super) fn diagnose_missing_prefix(argv: &OriginalAttachArgv) -> Option<Diagnosis> {
    let mut addresses = (FIRST_ADDRESS_POSITION..)
        .map_while(|position| Some((position, argv.positional_arg(position)?)));
    let (position, ip, gateway_suffix) = addresses.find_map(|(position, word)| {
        let (ip, suffix) = word.split_at(word.find('@').unwrap_or(word.len()));
        Some((position, ip.parse::<IpAddr>().ok()?, suffix))
    })?;

    let netmask = argv.positional_arg(position + 1).and_then(|word| word.parse().ok());
    let typed_length = netmask.and_then(|mask| ip_mask_to_prefix(mask).ok());
    let length = typed_length.or_else(|| find_prefix_length_on_link(argv, ip))?;

    let address = format!("{ip}/{length}{gateway_suffix}");
    let mut replacements = vec![(position, address.as_str())];
    replacements.extend(typed_length.map(|_| (position + 1, "")));
    Some(Diagnosis {
        problem: format!("`{ip}` has no prefix length"),
        hint: format!(
            "its subnet is a /{length}: {}",
            argv.format_command_with_replaced_args(&replacements)
        ),
    })
}

/// Returns `None` unless the link's subnets that contain `ip` agree.
fn find_prefix_length_on_link(argv: &OriginalAttachArgv, ip: IpAddr) -> Option<u8> {
    // Without its addresses the line parses, and tells where the records are.
    let address_indices = argv.positional_indices.get(FIRST_ADDRESS_POSITION..)?;
    let mut args = vec![OsString::from("netpipe")];
    for (index, word) in argv.arguments.iter().enumerate() {
        if !address_indices.contains(&index) {
            args.push(word.into());
        }
    }
    let global = parse_args(&args).ok()?.global;
    let ctx = global.build_context(StoreAccessMode::Read, Interrupt::default()).ok()?;

    let link = argv.positional_arg(1)?;
    let subnets = list_subnets_of_link(&ctx, link.rsplit(':').next()?).ok()?;
    let mut lengths = subnets.iter().filter(|subnet| subnet.contains(ip)).map(IpNetwork::prefix);
    let length = lengths.next()?;
    lengths.all(|other| other == length).then_some(length)
}

/// `name` is that of a network, a bridge or another link of the host.
fn list_subnets_of_link(ctx: &Context, name: &str) -> Result<Vec<IpNetwork>> {
    let mut subnets = Vec::new();
    if ctx.records.store_exists() {
        let registry = ctx.registry()?;
        for (network_name, network) in registry.networks()? {
            let is_on_bridge = network.bridge.is_some_and(|bridge| bridge.as_str() == name);
            if is_on_bridge || network_name.as_str() == name {
                subnets.extend(network.subnets);
            }
        }
        let records = registry.attachments()?.records.into_iter();
        subnets.extend(
            records
                .filter(|record| record.link.as_str() == name)
                .flat_map(|record| record.addresses),
        );
    }

    let mut netlink = ctx.open_host_netlink()?;
    if let Ok(ifname) = name.parse::<IfName>()
        && let Some(link) = links::find(&mut netlink, &ifname)?
    {
        let addresses = links::list_addresses(&mut netlink)?.into_iter();
        subnets.extend(
            addresses.filter(|address| address.link == link.index).map(|address| address.ip),
        );
    }
    Ok(subnets)
}
