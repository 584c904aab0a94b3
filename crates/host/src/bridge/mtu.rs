//! Makes a bridge and its attachments follow the MTU that its record, its NICs and its tunnels allow.
//!
//! Callers hold no bridge or tunnel lock, because target locks come first.

use ipnetwork::IpNetwork;

use super::linux_bridge::{self, is_created_by_netpipe};
use super::{bridge_record, ovs_bridge, port};
use netpipe_base::{Error, Result};
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_plan::link_kind::DEFAULT_MTU;
use netpipe_plan::link_kind::bridge::disable_accept_ra_step;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_plan::{HostOrRouterNetns, NetnsSide, RouterStep, Step};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IPV6_MIN_MTU, IfName, LinkKind};
use netpipe_sys::link::Link;
use netpipe_sys::sysctl;

/// What decides the MTUs on a bridge. A preview edits the public fields.
pub(crate) struct BridgeAndPortMtus {
    name: IfName,
    link: Link,
    /// The MTU that the user has given the bridge.
    pub chosen: Option<u32>,
    pub ports: Vec<Link>,
    pub tunnels: Vec<TunnelRecord>,
}

/// The MTU that an attachment without `--mtu` gets on a fresh host; none if there is no such bridge.
pub fn find_default_attachment_mtu(ctx: &Context, bridge: &IfName) -> Result<Option<u32>> {
    Ok(BridgeAndPortMtus::read(ctx, bridge)?.map(|limits| limits.default_attachment_mtu()))
}

/// Applies the recorded limits after the limit `earlier` has changed. After a failure, restore the records and call
/// it again.
pub(crate) fn update_bridge_and_port_mtus(
    ctx: &Context,
    bridge: &IfName,
    earlier: u32,
) -> Result<()> {
    let Some(limits) = BridgeAndPortMtus::read(ctx, bridge)? else {
        return Ok(());
    };
    limits.update_port_mtus(ctx, earlier, |_| true)?;
    recompute_and_set_kernel_bridge_mtu(ctx, bridge)?;
    disable_accept_ra_again(ctx, bridge, earlier)
}

/// Makes a bridge of netpipe's ignore router advertisements again, if it has regained IPv6 since it had the MTU
/// `earlier`.
pub fn disable_accept_ra_again(ctx: &Context, bridge: &IfName, earlier: u32) -> Result<()> {
    if earlier >= IPV6_MIN_MTU {
        return Ok(());
    }
    let netlink = &mut ctx.open_host_netlink()?;
    let is_own = links::find(netlink, bridge)?.is_some_and(|link| is_created_by_netpipe(&link))
        || bridge_record::find(ctx, bridge)?
            .and_then(|record| record.made)
            .is_some_and(|made| made.ovs);
    if !is_own || port::bridge_has_nic_addresses(ctx, bridge)? {
        return Ok(());
    }

    let accept_ra = sysctl::get(&format!("net/ipv6/conf/{bridge}/accept_ra"));
    run_steps_or_roll_back(
        ctx,
        netlink,
        disable_accept_ra_step(bridge, accept_ra.as_deref()).as_slice(),
    )
}

/// Refuses an MTU with which the kernel would delete one of these addresses of a bridge.
pub(crate) fn check_mtu_allows_ipv6(
    bridge: &IfName,
    addresses: &[IpNetwork],
    mtu: u32,
) -> Result<()> {
    match addresses
        .iter()
        .find(|ip| ip.is_ipv6() && mtu < IPV6_MIN_MTU)
    {
        Some(ip) => Err(Error::conflict(format!(
            "the address {ip} of `{bridge}` needs an MTU of {IPV6_MIN_MTU}"
        ))
        .with_hint("pass a larger --mtu")),
        None => Ok(()),
    }
}

/// Sets the MTU of a Linux bridge of netpipe's. The kernel does that itself only until somebody has set one
/// (`br_mtu_auto_adjust` in net/bridge/br_if.c).
pub fn recompute_and_set_kernel_bridge_mtu(ctx: &Context, bridge: &IfName) -> Result<()> {
    let _lock = ctx.lock_bridge(bridge)?;
    let Some(limits) =
        BridgeAndPortMtus::read(ctx, bridge)?.filter(BridgeAndPortMtus::is_own_linux_bridge)
    else {
        return Ok(());
    };

    let narrowest = limits.ports.iter().map(|port| port.mtu).min();
    let mtu = narrowest
        .filter(|_| limits.chosen.is_none())
        .unwrap_or_else(|| limits.default_attachment_mtu());
    run_steps_or_roll_back(
        ctx,
        &mut ctx.open_host_netlink()?,
        &plan_bridge_mtu(bridge, mtu, limits.link.mtu),
    )
}

pub(super) fn plan_bridge_mtu(bridge: &IfName, mtu: u32, before: u32) -> Vec<Step> {
    let mut steps = Vec::from_iter(
        (mtu != before).then(|| Step::new_set_mtu(NetnsSide::Host, bridge, mtu, before)),
    );
    // A link that regains IPv6 has the default settings again (`addrconf_notify` in net/ipv6/addrconf.c).
    if before < IPV6_MIN_MTU && mtu >= IPV6_MIN_MTU {
        steps.extend(disable_accept_ra_step(
            bridge,
            linux_bridge::read_default_accept_ra().as_deref(),
        ));
    }
    steps
}

/// Drops the MTU that the removal of a tunnel would give back to the bridge, which a change has outdated. The caller
/// holds the bridge's lock.
pub(crate) fn clear_bridge_mtu_in_tunnel_records(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    for tunnel in registry.tunnels()? {
        if tunnel.bridge.as_ref() == Some(bridge)
            && tunnel.bridge_mtu.is_some()
            && tunnel.replaces.is_none()
        {
            registry.update_record(
                &tunnel,
                &TunnelRecord {
                    bridge_mtu: None,
                    ..tunnel.clone()
                },
            )?;
        }
    }
    Ok(())
}

impl BridgeAndPortMtus {
    pub fn read(ctx: &Context, name: &IfName) -> Result<Option<Self>> {
        let Some((link, ports)) = read_bridge_and_port_links(ctx, name)? else {
            return Ok(None);
        };
        let mut tunnels = ctx.registry()?.tunnels()?;
        tunnels.retain(|tunnel| tunnel.bridge.as_ref() == Some(name) && !tunnel.removing);

        let chosen = match bridge_record::find(ctx, name)?.and_then(|record| record.made) {
            Some(_) if port::bridge_has_nic_addresses(ctx, name)? => None,
            Some(made) => made.mtu,
            None if is_created_by_netpipe(&link) => None,
            // Its administrator has set an MTU that is not that of its narrowest port.
            None => {
                Some(link.mtu).filter(|mtu| ports.iter().map(|port| port.mtu).min() != Some(*mtu))
            }
        };
        Ok(Some(Self {
            name: name.clone(),
            link,
            chosen,
            ports,
            tunnels,
        }))
    }

    fn is_own_linux_bridge(&self) -> bool {
        self.link.is_bridge() && is_created_by_netpipe(&self.link)
    }

    /// The MTU of an attachment that has none of its own.
    pub fn default_attachment_mtu(&self) -> u32 {
        let nics = self
            .ports
            .iter()
            .filter(|port| !links::has_owner_mark(port));
        let own = self.chosen.or_else(|| nics.map(|nic| nic.mtu).min());
        // Only a Linux bridge rises to the MTU of its tunnels.
        let own = own.or((!self.link.is_bridge()).then_some(DEFAULT_MTU));
        let tunnels = self.tunnels.iter().map(|tunnel| tunnel.mtu);
        tunnels.chain(own).min().unwrap_or(DEFAULT_MTU)
    }

    /// The attachments whose MTU has to change, each with its new one.
    pub fn list_attachments_to_resize(
        &self,
        ctx: &Context,
        earlier: u32,
    ) -> Result<Vec<(AttachmentRecord, u32)>> {
        let limit = self.default_attachment_mtu();
        let is_foreign = self.link.is_bridge() && !is_created_by_netpipe(&self.link);

        let mut resized = Vec::new();
        for record in ctx.registry()?.attachments_on_link(&self.name)? {
            let mtu = attachment_mtu_after_bridge_change(
                record.own_mtu,
                record.mtu,
                record.asked_mtu,
                earlier,
                limit,
            );
            // The kernel does not tell whether an administrator has fixed the bridge at this port's MTU.
            let may_exceed_bridge = is_foreign && mtu > record.mtu && record.mtu != earlier;
            if mtu != record.mtu
                && !may_exceed_bridge
                && matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs)
            {
                resized.push((record, mtu));
            }
        }
        Ok(resized)
    }

    /// Resizes the attachments and the routers' links whose present MTU passes `selects_mtu`.
    pub fn update_port_mtus(
        &self,
        ctx: &Context,
        earlier: u32,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<()> {
        let mut resized = self.list_attachments_to_resize(ctx, earlier)?;
        resized.retain(|(record, _)| selects_mtu(record.mtu));
        for (record, mtu) in resized {
            match check_attachment_accepts_mtu(&record, mtu) {
                Ok(()) => set_attachment_mtu(ctx, &record, mtu)?,
                Err(why) => ctx.warn(format!(
                    "`{}` of `{}` keeps its MTU of {}: {why}",
                    record.owner.ifname, record.owner.target, record.mtu
                )),
            }
        }

        run_steps_or_roll_back(
            ctx,
            &mut ctx.open_host_netlink()?,
            &self.plan_router_link_mtus(ctx, selects_mtu)?,
        )
    }

    /// A router's link into a bridge has the same name at both ends.
    fn plan_router_link_mtus(
        &self,
        ctx: &Context,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<Vec<Step>> {
        // A gateway must not lose its IPv6 address.
        let mtu = self.default_attachment_mtu().max(IPV6_MIN_MTU);
        let mut steps = Vec::new();
        for port in self.ports.iter().filter(|port| selects_mtu(port.mtu)) {
            if let Some((store, tenant)) = port
                .alias
                .as_deref()
                .and_then(names::parse_router_owner_mark)
                && store == ctx.store_id()?
                && let Ok(name) = port.name.parse::<IfName>()
            {
                let router = HostOrRouterNetns::Router(names::router_netns_name(&tenant, store));
                steps.push(Step::new_set_mtu(NetnsSide::Host, &name, mtu, port.mtu));
                steps.push(router.wrap_step(RouterStep::Add(NetnsConfigObject::Mtu(name, mtu))));
            }
        }
        Ok(steps)
    }

    /// The work of [`update_bridge_and_port_mtus`], as commands.
    pub fn dry_run_commands(&self, ctx: &Context, earlier: u32) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for (record, mtu) in self.list_attachments_to_resize(ctx, earlier)? {
            let owner = &record.owner;
            all.push(format!(
                "netpipe exec {} ip link set {} mtu {mtu}",
                owner.target, owner.ifname
            ));
            all.extend(
                record
                    .host_ifname
                    .map(|name| format!("ip link set {name} mtu {mtu}")),
            );
        }

        let mut steps =
            self.plan_router_link_mtus(ctx, |mtu| mtu != self.default_attachment_mtu())?;
        if self.is_own_linux_bridge() {
            steps.extend(plan_bridge_mtu(
                &self.name,
                self.default_attachment_mtu(),
                self.link.mtu,
            ));
        }
        all.extend(steps_to_shell_commands(&steps, ""));
        Ok(all)
    }
}

/// The link of a Linux or Open vSwitch bridge, and those of its ports.
fn read_bridge_and_port_links(ctx: &Context, name: &IfName) -> Result<Option<(Link, Vec<Link>)>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let Some(link) = links::find(netlink, name)? else {
        return Ok(None);
    };
    if link.is_bridge() {
        return Ok(linux_bridge::find(ctx, name)?.map(|found| (found.link, found.ports)));
    }
    if !ovs_bridge::exists(ctx, name)? {
        return Ok(None);
    }

    let mut ports = links::list(netlink)?;
    Ok(ovs_bridge::find(ctx, name)?.map(|found| {
        ports.retain(|link| {
            found
                .bridge
                .ports_except_local()
                .any(|port| port.is_system_port() && port.name == link.name)
        });
        (link, ports)
    }))
}

/// The MTU of an attachment after its bridge's limit has gone from `earlier` to `limit`. `asked` is the MTU that it
/// had before netpipe lowered it.
fn attachment_mtu_after_bridge_change(
    is_own: Option<bool>,
    now: u32,
    asked: Option<u32>,
    earlier: u32,
    limit: u32,
) -> u32 {
    match (is_own, asked) {
        (Some(false), _) => limit,
        (_, Some(asked)) => asked.min(limit),
        // Earlier releases did not record where an MTU came from.
        (None, None) if now == earlier => limit,
        (_, None) => now,
    }
}

pub(super) fn check_attachment_accepts_mtu(record: &AttachmentRecord, mtu: u32) -> Result<()> {
    if mtu >= IPV6_MIN_MTU {
        return Ok(());
    }
    let of_link = format!("/{}/", record.owner.ifname);
    let mut keys = record.sysctls.iter().map(|setting| &setting.key);
    if keys.any(|key| key.starts_with("net/ipv6/") && key.contains(&of_link)) {
        return Err(Error::failed(format!(
            "it has IPv6 settings, which need an MTU of {IPV6_MIN_MTU}"
        )));
    }
    if record
        .static_and_leased_addresses()
        .iter()
        .any(IpNetwork::is_ipv6)
    {
        return Err(Error::failed(format!(
            "it has IPv6 addresses, which need an MTU of {IPV6_MIN_MTU}"
        )));
    }
    Ok(())
}

/// Sets the MTU of both ends of an attachment. The record changes last, so a repeat after a crash finds it again.
pub(crate) fn set_attachment_mtu(ctx: &Context, seen: &AttachmentRecord, mtu: u32) -> Result<()> {
    let Some(locked) = target_state::query_and_lock_attachment(ctx, seen)? else {
        return Ok(());
    };
    let record = &locked.record;
    if record.is_unfinished() {
        return Err(Error::failed(format!(
            "a command that worked on `{}` did not finish",
            record.owner.target
        ))
        .with_hint("`netpipe check --repair` settles it"));
    }
    check_attachment_accepts_mtu(record, mtu)?;

    let registry = ctx.registry()?;
    let resized = AttachmentRecord {
        mtu,
        asked_mtu: record
            .asked_mtu
            .or(Some(record.mtu))
            .filter(|asked| *asked > mtu),
        ..record.clone()
    };
    // A stopped target gets the MTU from its record when it starts.
    let TargetState::Here(place) = &locked.target_state else {
        return registry.update_attachment(record, &resized);
    };

    let mut site = OpenTarget::open(ctx, place, |_| Vec::new())?;
    let steps = plan_veth_pair_mtu(&mut site, &resized, mtu > record.mtu)?;
    let mut executor = site.executor(ctx);
    let outcome = executor
        .run_steps(&steps)
        .and_then(|()| registry.update_attachment(record, &resized));
    keep_or_roll_back_steps(executor, outcome, || Ok(()))
}

fn plan_veth_pair_mtu(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    rises: bool,
) -> Result<Vec<Step>> {
    // An end that somebody else has lowered even further stays so.
    let plan_end = |side, name, mtu: u32, link: &Link| {
        (link.mtu > mtu || rises && link.mtu < mtu)
            .then(|| Step::new_set_mtu(side, name, mtu, link.mtu))
    };

    let dev = &record.owner.ifname;
    let inner = open_target.inside.link(dev);
    let mut steps = Vec::from_iter(
        inner.and_then(|link| plan_end(NetnsSide::Target, dev, record.target_side_mtu(), link)),
    );
    if let Some(name) = &record.host_ifname
        && let Some(link) = links::find(&mut open_target.host, name)?
    {
        steps.extend(plan_end(NetnsSide::Host, name, record.port_mtu(), &link));
    }
    // The container never sends more than the host's end takes.
    if rises {
        steps.reverse();
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::attachment_mtu_after_bridge_change;

    #[test]
    fn only_an_mtu_that_came_from_the_bridge_follows_it() {
        let raise =
            |is_own, now, asked| attachment_mtu_after_bridge_change(is_own, now, asked, 1400, 9000);
        assert_eq!(raise(Some(false), 1400, Some(1500)), 9000);
        assert_eq!(raise(Some(true), 1400, None), 1400);
        assert_eq!(raise(Some(true), 1400, Some(1450)), 1450);
        assert_eq!(raise(None, 1400, None), 9000);
        assert_eq!(raise(None, 1300, None), 1300);
    }
}
