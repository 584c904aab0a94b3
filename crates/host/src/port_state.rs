//! Brings the NICs of `bridge add --port` up, and sets each down again when it leaves, if it was found so.

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_plan::bridge_port::plan_bringing_nic_up;
use netpipe_plan::{HostIpConfigStep, Step};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

/// netpipe's own links, such as tunnels, get their state from their own records.
pub(crate) fn plan_port_up(port: &IfName, link: &Link) -> Option<Step> {
    plan_bringing_nic_up(port, Some(link)).filter(|_| !links::has_owner_mark(link))
}

/// Plans setting down those of the `leaving` ports that were down before they joined. A NIC stays up if it has since
/// got an address, or a link on top of it.
pub(crate) fn plan_ports_down(
    ctx: &Context,
    bridge: &IfName,
    leaving: &[IfName],
) -> Result<Vec<Step>> {
    let registry = ctx.registry()?;
    let record: Option<BridgeRecord> = registry.get_record(&keys::bridge_key(&ctx.host, bridge))?;
    let config = record.and_then(|record| record.config);
    let mut ports = config.map_or_default(|config| config.ports_found_down);
    let nic_records: Vec<Result<NicPortRecord>> =
        registry.list_records(&keys::bridge_ports_prefix(&ctx.host, bridge))?;
    ports.extend(
        nic_records.into_iter().flatten().filter(|record| !record.nic_up).map(|record| record.nic),
    );
    ports.retain(|port| leaving.contains(port));
    if ports.is_empty() {
        return Ok(Vec::new());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let host_links = links::list(netlink)?;
    let addresses = links::list_addresses(netlink)?;
    let is_idle = |nic: &Link| {
        // The ends of a veth pair name each other as their lower link.
        let is_on_top = |link: &Link| {
            link.is_port_or_upper_of(nic.index) && link.kind.as_deref() != Some("veth")
        };
        !host_links.iter().any(is_on_top)
            && addresses.iter().all(|address| address.link != nic.index || address.link_scope)
    };
    ports.retain(|port| {
        host_links.iter().any(|link| link.name == port.as_str() && link.up && is_idle(link))
    });
    let to_step = |name| Step::Lan(HostIpConfigStep::SetAdmin { name, up: false });
    Ok(ports.into_iter().map(to_step).collect())
}
