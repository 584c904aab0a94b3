//! Makes a bridge and its attachments follow the MTU that its record, its NICs and its tunnels allow.
//!
//! Callers hold no bridge or tunnel lock, because target locks come first.

use ipnetwork::IpNetwork;

use super::host_bridge::{self, is_ours};
use super::{ovs_bridge, owner, port};
use netpipe_base::{Error, Result};
use netpipe_context::messages::commands;
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::{commit_or_undo, run_or_undo};
use netpipe_context::{Context, links};
use netpipe_plan::kind::USUAL_MTU;
use netpipe_plan::kind::bridge::ignore_ra;
use netpipe_plan::router::{Item, names};
use netpipe_plan::{RouterStep, Side, Step, Within};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LEAST_MTU_OF_IPV6, LinkKind};
use netpipe_sys::link::Link;
use netpipe_sys::sysctl;

/// What decides the MTUs on a bridge. A preview edits the public fields.
pub(crate) struct MtuLimits {
    name: IfName,
    link: Link,
    /// The MTU that the user has given the bridge.
    pub chosen: Option<u32>,
    pub ports: Vec<Link>,
    pub tunnels: Vec<TunnelRecord>,
}

/// The MTU that an attachment without `--mtu` gets on a fresh host; none if there is no such bridge.
pub fn find_port_mtu(ctx: &Context, bridge: &IfName) -> Result<Option<u32>> {
    Ok(MtuLimits::read(ctx, bridge)?.map(|limits| limits.port_mtu()))
}

/// Applies the recorded limits after the limit `earlier` has changed. After a failure, restore the records and call
/// it again.
pub(crate) fn follow_limits(ctx: &Context, bridge: &IfName, earlier: u32) -> Result<()> {
    let Some(limits) = MtuLimits::read(ctx, bridge)? else {
        return Ok(());
    };
    limits.resize_ports(ctx, earlier, |_| true)?;
    resize_bridge(ctx, bridge)?;
    restore_ra_guard(ctx, bridge, earlier)
}

/// Makes a bridge of netpipe's ignore router advertisements again, if it has regained IPv6 since it had the MTU
/// `earlier`.
pub fn restore_ra_guard(ctx: &Context, bridge: &IfName, earlier: u32) -> Result<()> {
    if earlier >= LEAST_MTU_OF_IPV6 {
        return Ok(());
    }
    let netlink = &mut ctx.host_netlink()?;
    let is_own = links::find(netlink, bridge)?.is_some_and(|link| is_ours(&link))
        || owner::of(ctx, bridge)?
            .and_then(|record| record.made)
            .is_some_and(|made| made.ovs);
    if !is_own || port::has_taken_addresses(ctx, bridge)? {
        return Ok(());
    }

    let accept_ra = sysctl::get(&format!("net/ipv6/conf/{bridge}/accept_ra"));
    run_or_undo(
        ctx,
        netlink,
        ignore_ra(bridge, accept_ra.as_deref()).as_slice(),
    )
}

/// Refuses an MTU with which the kernel would delete one of these addresses of a bridge.
pub(crate) fn refuse_losing_ipv6(bridge: &IfName, addresses: &[IpNetwork], mtu: u32) -> Result<()> {
    match addresses
        .iter()
        .find(|ip| ip.is_ipv6() && mtu < LEAST_MTU_OF_IPV6)
    {
        Some(ip) => Err(Error::conflict(format!(
            "the address {ip} of `{bridge}` needs an MTU of {LEAST_MTU_OF_IPV6}"
        ))
        .hint("pass a larger --mtu")),
        None => Ok(()),
    }
}

/// Sets the MTU of a Linux bridge of netpipe's. The kernel does that itself only until somebody has set one
/// (`br_mtu_auto_adjust` in net/bridge/br_if.c).
pub fn resize_bridge(ctx: &Context, bridge: &IfName) -> Result<()> {
    let _lock = ctx.lock_bridge(bridge)?;
    let Some(limits) = MtuLimits::read(ctx, bridge)?.filter(MtuLimits::is_own_linux_bridge) else {
        return Ok(());
    };

    let narrowest = limits.ports.iter().map(|port| port.mtu).min();
    let mtu = narrowest
        .filter(|_| limits.chosen.is_none())
        .unwrap_or_else(|| limits.port_mtu());
    run_or_undo(
        ctx,
        &mut ctx.host_netlink()?,
        &plan_bridge_mtu(bridge, mtu, limits.link.mtu),
    )
}

pub(super) fn plan_bridge_mtu(bridge: &IfName, mtu: u32, before: u32) -> Vec<Step> {
    let mut steps =
        Vec::from_iter((mtu != before).then(|| Step::set_mtu(Side::Host, bridge, mtu, before)));
    // A link that regains IPv6 has the default settings again (`addrconf_notify` in net/ipv6/addrconf.c).
    if before < LEAST_MTU_OF_IPV6 && mtu >= LEAST_MTU_OF_IPV6 {
        steps.extend(ignore_ra(bridge, host_bridge::accept_ra().as_deref()));
    }
    steps
}

/// Drops the MTU that the removal of a tunnel would give back to the bridge, which a change has outdated. The caller
/// holds the bridge's lock.
pub(crate) fn forget_saved_mtus(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    for tunnel in registry.tunnels()? {
        if tunnel.bridge.as_ref() == Some(bridge)
            && tunnel.bridge_mtu.is_some()
            && tunnel.replaces.is_none()
        {
            registry.swap(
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

impl MtuLimits {
    pub fn read(ctx: &Context, name: &IfName) -> Result<Option<Self>> {
        let Some((link, ports)) = read_ports(ctx, name)? else {
            return Ok(None);
        };
        let mut tunnels = ctx.registry()?.tunnels()?;
        tunnels.retain(|tunnel| tunnel.bridge.as_ref() == Some(name) && !tunnel.removing);

        let chosen = match owner::of(ctx, name)?.and_then(|record| record.made) {
            Some(_) if port::has_taken_addresses(ctx, name)? => None,
            Some(made) => made.mtu,
            None if is_ours(&link) => None,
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
        self.link.is_bridge() && is_ours(&self.link)
    }

    /// The MTU of an attachment that has none of its own.
    pub fn port_mtu(&self) -> u32 {
        let nics = self.ports.iter().filter(|port| !links::is_marked(port));
        let own = self.chosen.or_else(|| nics.map(|nic| nic.mtu).min());
        // Only a Linux bridge rises to the MTU of its tunnels.
        let own = own.or((!self.link.is_bridge()).then_some(USUAL_MTU));
        let tunnels = self.tunnels.iter().map(|tunnel| tunnel.mtu);
        tunnels.chain(own).min().unwrap_or(USUAL_MTU)
    }

    /// The attachments whose MTU has to change, each with its new one.
    pub fn list_resized(
        &self,
        ctx: &Context,
        earlier: u32,
    ) -> Result<Vec<(AttachmentRecord, u32)>> {
        let limit = self.port_mtu();
        let is_foreign = self.link.is_bridge() && !is_ours(&self.link);

        let mut resized = Vec::new();
        for record in ctx.registry()?.users_of(&self.name)? {
            let mtu =
                choose_attachment_mtu(record.own_mtu, record.mtu, record.asked_mtu, earlier, limit);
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
    pub fn resize_ports(
        &self,
        ctx: &Context,
        earlier: u32,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<()> {
        let mut resized = self.list_resized(ctx, earlier)?;
        resized.retain(|(record, _)| selects_mtu(record.mtu));
        for (record, mtu) in resized {
            match check_resizable(&record, mtu) {
                Ok(()) => resize_attachment(ctx, &record, mtu)?,
                Err(why) => ctx.warn(format!(
                    "`{}` of `{}` keeps its MTU of {}: {why}",
                    record.owner.ifname, record.owner.target, record.mtu
                )),
            }
        }

        run_or_undo(
            ctx,
            &mut ctx.host_netlink()?,
            &self.plan_router_links(ctx, selects_mtu)?,
        )
    }

    /// A router's link into a bridge has the same name at both ends.
    fn plan_router_links(
        &self,
        ctx: &Context,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<Vec<Step>> {
        // A gateway must not lose its IPv6 address.
        let mtu = self.port_mtu().max(LEAST_MTU_OF_IPV6);
        let mut steps = Vec::new();
        for port in self.ports.iter().filter(|port| selects_mtu(port.mtu)) {
            if let Some((store, tenant)) = port.alias.as_deref().and_then(names::of_mark)
                && store == ctx.store_id()?
                && let Ok(name) = port.name.parse::<IfName>()
            {
                let router = Within::Router(names::netns(&tenant, store));
                steps.push(Step::set_mtu(Side::Host, &name, mtu, port.mtu));
                steps.push(router.step(RouterStep::Add(Item::Mtu(name, mtu))));
            }
        }
        Ok(steps)
    }

    /// The work of [`follow_limits`], as commands.
    pub fn preview(&self, ctx: &Context, earlier: u32) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for (record, mtu) in self.list_resized(ctx, earlier)? {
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

        let mut steps = self.plan_router_links(ctx, |mtu| mtu != self.port_mtu())?;
        if self.is_own_linux_bridge() {
            steps.extend(plan_bridge_mtu(&self.name, self.port_mtu(), self.link.mtu));
        }
        all.extend(commands(&steps, ""));
        Ok(all)
    }
}

/// The link of a Linux or Open vSwitch bridge, and those of its ports.
fn read_ports(ctx: &Context, name: &IfName) -> Result<Option<(Link, Vec<Link>)>> {
    let netlink = &mut ctx.host_netlink()?;
    let Some(link) = links::find(netlink, name)? else {
        return Ok(None);
    };
    if link.is_bridge() {
        return Ok(host_bridge::find(ctx, name)?.map(|found| (found.link, found.ports)));
    }
    if !ovs_bridge::has(ctx, name)? {
        return Ok(None);
    }

    let mut ports = links::list(netlink)?;
    Ok(ovs_bridge::find(ctx, name)?.map(|found| {
        ports.retain(|link| {
            found
                .bridge
                .others()
                .any(|port| port.is_link() && port.name == link.name)
        });
        (link, ports)
    }))
}

/// The MTU of an attachment after its bridge's limit has gone from `earlier` to `limit`. `asked` is the MTU that it
/// had before netpipe lowered it.
fn choose_attachment_mtu(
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

pub(super) fn check_resizable(record: &AttachmentRecord, mtu: u32) -> Result<()> {
    if mtu >= LEAST_MTU_OF_IPV6 {
        return Ok(());
    }
    let of_link = format!("/{}/", record.owner.ifname);
    let mut keys = record.sysctls.iter().map(|setting| &setting.key);
    if keys.any(|key| key.starts_with("net/ipv6/") && key.contains(&of_link)) {
        return Err(Error::failed(format!(
            "it has IPv6 settings, which need an MTU of {LEAST_MTU_OF_IPV6}"
        )));
    }
    if record.own_addresses().iter().any(IpNetwork::is_ipv6) {
        return Err(Error::failed(format!(
            "it has IPv6 addresses, which need an MTU of {LEAST_MTU_OF_IPV6}"
        )));
    }
    Ok(())
}

/// Sets the MTU of both ends of an attachment. The record changes last, so a repeat after a crash finds it again.
pub(crate) fn resize_attachment(ctx: &Context, seen: &AttachmentRecord, mtu: u32) -> Result<()> {
    let Some(locked) = target_state::locked(ctx, seen)? else {
        return Ok(());
    };
    let record = &locked.record;
    if record.is_unfinished() {
        return Err(Error::failed(format!(
            "a command that worked on `{}` did not finish",
            record.owner.target
        ))
        .hint("`netpipe check --repair` settles it"));
    }
    check_resizable(record, mtu)?;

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
        return registry.update(record, &resized);
    };

    let mut site = Site::open(ctx, place, |_| Vec::new())?;
    let steps = plan_both_ends(&mut site, &resized, mtu > record.mtu)?;
    let mut executor = site.executor(ctx);
    let outcome = executor
        .run(&steps)
        .and_then(|()| registry.update(record, &resized));
    commit_or_undo(executor, outcome, || Ok(()))
}

fn plan_both_ends(
    site: &mut Site<'_>,
    record: &AttachmentRecord,
    rises: bool,
) -> Result<Vec<Step>> {
    // An end that somebody else has lowered even further stays so.
    let plan_end = |side, name, mtu: u32, link: &Link| {
        (link.mtu > mtu || rises && link.mtu < mtu)
            .then(|| Step::set_mtu(side, name, mtu, link.mtu))
    };

    let dev = &record.owner.ifname;
    let inner = site.inside.link(dev);
    let mut steps = Vec::from_iter(
        inner.and_then(|link| plan_end(Side::Target, dev, record.inner_mtu(), link)),
    );
    if let Some(name) = &record.host_ifname
        && let Some(link) = links::find(&mut site.host, name)?
    {
        steps.extend(plan_end(Side::Host, name, record.port_mtu(), &link));
    }
    // The container never sends more than the host's end takes.
    if rises {
        steps.reverse();
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::choose_attachment_mtu;

    #[test]
    fn only_an_mtu_that_came_from_the_bridge_follows_it() {
        let raise = |is_own, now, asked| choose_attachment_mtu(is_own, now, asked, 1400, 9000);
        assert_eq!(raise(Some(false), 1400, Some(1500)), 9000);
        assert_eq!(raise(Some(true), 1400, None), 1400);
        assert_eq!(raise(Some(true), 1400, Some(1450)), 1450);
        assert_eq!(raise(None, 1400, None), 9000);
        assert_eq!(raise(None, 1300, None), 1300);
    }
}
