//! Resizes a bridge and its ports after a command has changed its tunnels, its cards or its own MTU.
//!
//! Start at `update_bridge_and_port_mtus`. To change an attachment's MTU, the caller must hold no
//! bridge or tunnel lock, because the attachment's container or namespace must be locked first.

use std::collections::HashMap;

use ipnetwork::IpNetwork;

use super::bridge_record;
use super::linux_bridge::{self, is_created_by_netpipe};
pub(crate) use super::mtu_limits::BridgeMtuSnapshot;
pub(super) use super::mtu_refit::check_attachment_accepts_mtu;
use netpipe_base::{Error, NsenterPrefix, Result, command};
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_lookup::underlay;
use netpipe_plan::link_kind::bridge::disable_accept_ra_step;
use netpipe_plan::mtu::tunnel::{set_tunnel_port_mtu_in_record, tunnel_record_to_mtu_limit};
use netpipe_plan::mtu::{
    LinkNeedingMtu, MtuLimits, choose_mtus, record_with_new_mtu, requested_mtu,
};
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_plan::tunnel::plan_converging_all_tunnel_links;
use netpipe_plan::{NetnsSide, RouterStep, RouterStepNetns, Step};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IPV6_MIN_MTU, IfName};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// Updates the MTUs of a bridge and its attachments from the records. `old_limit` is the
/// attachments' default MTU before the change. After a failure, restore the records and call this
/// again.
pub(crate) fn update_bridge_and_port_mtus(
    ctx: &Context,
    bridge: &IfName,
    old_limit: u32,
) -> Result<()> {
    let Some(bridge_mtus) = BridgeMtuSnapshot::read(ctx, bridge)? else {
        return Ok(());
    };
    // Resize the ports first, because the bridge's own MTU may be taken from its smallest port.
    let select_all_ports = |_mtu| true;
    bridge_mtus.update_port_mtus(ctx, old_limit, select_all_ports)?;
    for tunnel in &bridge_mtus.tunnels {
        update_tunnel_port_mtu(ctx, &bridge_mtus.to_limits(), &tunnel.name)?;
    }
    recompute_and_set_kernel_bridge_mtu(ctx, bridge)?;
    disable_accept_ra_again(ctx, bridge, old_limit)
}

/// Runs `add`, which makes `nics` ports of the bridge, unless an MTU would then harm the host.
pub(super) fn add_nics_with_mtu_check_and_resize<T>(
    ctx: &Context,
    bridge: &IfName,
    nics: &[IfName],
    add: impl FnOnce() -> Result<T>,
) -> Result<T> {
    if nics.is_empty() {
        return add();
    }
    reject_nics_with_harmful_mtu(ctx, bridge, nics)?;
    run_change_then_update_port_mtus(ctx, bridge, add)
}

/// Fails if one of `nics` would lower the MTU of a bridge that must keep it, or if the host's
/// addresses are on a NIC that the bridge cannot match.
fn reject_nics_with_harmful_mtu(ctx: &Context, name: &IfName, nics: &[IfName]) -> Result<()> {
    let Some(bridge) = BridgeMtuSnapshot::read(ctx, name)? else {
        return Ok(());
    };
    let netlink = &mut ctx.open_host_netlink()?;
    for nic in nics {
        let is_new = |link: &Link| !bridge.ports.iter().any(|port| port.index == link.index);
        let Some(link) = links::find(netlink, nic)?.filter(is_new) else {
            continue;
        };
        // A bridge of netpipe's with its own MTU does not follow its ports.
        if bridge.is_foreign() || bridge.configured_mtu.is_none() {
            bridge.reject_port_lowering_protected_bridge_mtu(ctx, &format!("`{nic}`"), link.mtu)?;
        }

        let lowers_nic = |tunnel: &&TunnelRecord| {
            tunnel_record_to_mtu_limit(tunnel).is_rigid && tunnel.mtu < link.mtu
        };
        if let Some(tunnel) = bridge.tunnels.iter().find(lowers_nic)
            && !linux_bridge::global_addresses_of_link(&links::list_addresses(netlink)?, link.index)
                .is_empty()
        {
            return Err(Error::conflict(format!(
                "the tunnel `{}` would lower the host's MTU from {} to {}",
                tunnel.name, link.mtu, tunnel.mtu
            ))
            .with_hint("add that tunnel again with --exact, and without --dev"));
        }
    }
    Ok(())
}

/// Runs `change`, which adds or removes cards, and then resizes netpipe's ports if the bridge's limits
/// have changed. A failure to do so is only a warning, because a repair catches up on it.
pub(super) fn run_change_then_update_port_mtus<T>(
    ctx: &Context,
    bridge: &IfName,
    change: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let read_mtus = || {
        let bridge_mtus = BridgeMtuSnapshot::read(ctx, bridge).ok()??;
        let has_own_ports = bridge_mtus.ports.iter().any(links::has_owner_mark);
        has_own_ports.then(|| bridge_mtus.to_limits().default_mtus())
    };
    let before = read_mtus();
    let outcome = change()?;

    if let Some(before) = before
        && read_mtus() != Some(before)
        && let Err(error) = update_bridge_and_port_mtus(ctx, bridge, before.link)
    {
        ctx.warn(format!(
            "the ports of `{bridge}` may keep their MTU until `netpipe check --repair`: {error}"
        ));
    }
    Ok(outcome)
}

/// Gives the links of a tunnel the MTU that suits their bridge now. Leaves a tunnel that is being
/// changed to its command, and one with missing links to its repair.
fn update_tunnel_port_mtu(ctx: &Context, limits: &MtuLimits, name: &IfName) -> Result<()> {
    let _tunnel_lock = ctx.lock_tunnel(name)?;
    let registry = ctx.registry()?;
    let is_settled = |record: &TunnelRecord| !record.is_unfinished() && record.replaces.is_none();
    let Some(record) = registry.tunnel(name)?.filter(is_settled) else {
        return Ok(());
    };
    let mut fitted = record.clone();
    set_tunnel_port_mtu_in_record(limits, &mut fitted);
    if fitted == record {
        return Ok(());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    let link_states = underlay::read_kernel_state_per_tunnel_link(netlink, &fitted)?;
    if link_states.iter().any(|state| state.tunnel.is_none()) {
        return Ok(());
    }
    registry.update_record(&record, &fitted)?;
    let steps = plan_converging_all_tunnel_links(&record, &fitted, &link_states);
    run_steps_or_roll_back(ctx, netlink, &steps)
}

impl BridgeMtuSnapshot {
    fn is_own_linux_bridge(&self) -> bool {
        self.link.is_bridge() && is_created_by_netpipe(&self.link)
    }

    /// Lists the attachments whose link or port needs another MTU, each with its link's new MTU.
    /// `old_limit` is the default MTU of attachments before the change.
    pub(crate) fn list_attachments_to_resize(
        &self,
        ctx: &Context,
        old_limit: u32,
    ) -> Result<Vec<(AttachmentRecord, u32)>> {
        let limits = self.to_limits();
        let mut to_resize = Vec::new();
        for record in ctx.registry()?.attachments_on_link(&self.name)? {
            // An adopted record does not say whether its MTU was requested.
            let looks_inherited =
                record.own_mtu.is_none() && record.asked_mtu.is_none() && record.mtu == old_limit;
            let requested = requested_mtu(&record).filter(|_| !looks_inherited);
            let requested = requested.or(limits.cap_network_mtu(&record));
            let chosen =
                choose_mtus(&limits, LinkNeedingMtu::Interface(record.access_vlan()), requested);
            // A macvlan on the bridge, for example, is no port of it.
            if record.kind.is_kind_with_veth_end_on_host()
                && (chosen.link, chosen.port) != (record.mtu, record.port_mtu())
            {
                to_resize.push((record, chosen.link));
            }
        }
        Ok(to_resize)
    }

    /// Updates the MTU of the attachments and router links for whose current MTU, or whose port's,
    /// `selects_mtu` returns true.
    pub(crate) fn update_port_mtus(
        &self,
        ctx: &Context,
        old_limit: u32,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<()> {
        let limits = self.to_limits();
        let mut to_resize = self.list_attachments_to_resize(ctx, old_limit)?;
        to_resize.retain(|(record, _)| selects_mtu(record.mtu) || selects_mtu(record.port_mtu()));
        for (record, mtu) in to_resize {
            if accepts_mtu_or_warn(ctx, &record, mtu) {
                set_attachment_mtu(ctx, &limits, &record, mtu)?;
            }
        }
        self.update_router_link_mtus(ctx)
    }

    pub(crate) fn update_router_link_mtus(&self, ctx: &Context) -> Result<()> {
        let steps = self.plan_router_link_mtus(ctx, |_| true)?;
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
    }

    /// Plans the MTU of both ends of each router's link into the bridge. Both ends have the same
    /// name.
    fn plan_router_link_mtus(
        &self,
        ctx: &Context,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<Vec<Step>> {
        let limits = self.to_limits();
        let networks = ctx.registry()?.list_decodable_networks()?;
        let network_mtus: HashMap<_, _> = networks
            .iter()
            .filter_map(|(name, spec)| spec.mtu.map(|mtu| (names::vlan_link_ifname(name), mtu)))
            .collect();
        let mut steps = Vec::new();
        for port in self.ports.iter().filter(|port| selects_mtu(port.mtu)) {
            // A router's port is recognised by its alias. The routers of a netpipe with another
            // database (`store`) are left alone.
            let owner_mark = port.alias.as_deref();
            let Some((store, tenant)) = owner_mark.and_then(names::parse_router_owner_mark) else {
                continue;
            };
            if store != ctx.store_id()? {
                continue;
            }
            let Ok(name) = port.name.parse::<IfName>() else {
                continue;
            };

            let mtus = limits.router_link_mtus(network_mtus.get(&name).copied());

            steps.push(Step::build_set_mtu_step(NetnsSide::Host, &name, mtus.port, port.mtu));
            let router = RouterStepNetns::Router(names::router_netns_name(&tenant, store));
            let router_end_mtu = NetnsConfigObject::Mtu(name, mtus.link);
            steps.push(router.wrap_as_step_in_netns(RouterStep::Add(router_end_mtu)));
        }
        Ok(steps)
    }

    /// Returns the shell commands that [`update_bridge_and_port_mtus`] would run.
    pub(crate) fn dry_run_commands(&self, ctx: &Context, old_limit: u32) -> Result<Vec<String>> {
        let limits = self.to_limits();
        let mut commands = Vec::new();
        for (record, mtu) in self.list_attachments_to_resize(ctx, old_limit)? {
            if !accepts_mtu_or_warn(ctx, &record, mtu) {
                continue;
            }
            let owner = &record.owner;
            if mtu != record.mtu {
                let resize =
                    command!("netpipe exec", owner.target, "ip link set", owner.ifname, "mtu", mtu);
                commands.push(resize.to_string());
            }
            let port_mtu = record_with_new_mtu(&limits, &record, mtu).port_mtu();
            if let Some(name) = &record.host_ifname
                && port_mtu != record.port_mtu()
            {
                commands.push(command!("ip link set", name, "mtu", port_mtu).to_string());
            }
        }

        let defaults = limits.default_mtus();
        let needs_change = |mtu| mtu != defaults.port || defaults.link != old_limit;
        let mut steps = self.plan_router_link_mtus(ctx, needs_change)?;
        if self.is_own_linux_bridge() {
            steps.extend(plan_bridge_mtu(&self.name, defaults.bridge, self.link.mtu));
        }
        commands.extend(steps_to_shell_commands(&steps, NsenterPrefix::NONE));
        Ok(commands)
    }
}

/// Returns the MTU that a new attachment to the bridge gets without `--mtu`, or `None` if the
/// bridge does not exist.
pub fn find_default_attachment_mtu(ctx: &Context, bridge: &IfName) -> Result<Option<u32>> {
    Ok(BridgeMtuSnapshot::read(ctx, bridge)?
        .map(|bridge_mtus| bridge_mtus.to_limits().default_mtus().link))
}

/// Sets `accept_ra` to 0 again on a netpipe bridge whose previous MTU, `old_limit`, was too small
/// for IPv6, because a link that regains IPv6 gets the default sysctls. Skips a bridge that has
/// taken over a NIC's addresses.
pub fn disable_accept_ra_again(ctx: &Context, bridge: &IfName, old_limit: u32) -> Result<()> {
    if old_limit >= IPV6_MIN_MTU {
        return Ok(());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    if !is_own_bridge(ctx, netlink, bridge)?
        || bridge_record::bridge_has_taken_over_nic_addresses(ctx, bridge)?
    {
        return Ok(());
    }

    let accept_ra = sysctl::get(&format!("net/ipv6/conf/{bridge}/accept_ra"));
    run_steps_or_roll_back(
        ctx,
        netlink,
        disable_accept_ra_step(bridge, accept_ra.as_deref()).as_slice(),
    )
}

/// Returns whether netpipe created the bridge. A Linux bridge's link shows that. An Open vSwitch
/// bridge's link has no owner mark, so it counts if its options are recorded.
fn is_own_bridge(ctx: &Context, netlink: &mut NetlinkSocket, bridge: &IfName) -> Result<bool> {
    if links::find(netlink, bridge)?.is_some_and(|link| is_created_by_netpipe(&link)) {
        return Ok(true);
    }
    let config = bridge_record::find(ctx, bridge)?.and_then(|record| record.config);
    Ok(config.is_some_and(|config| config.ovs))
}

/// Fails if `mtu` is too small for IPv6 and `addresses` has an IPv6 address, which the kernel would
/// then delete.
pub(crate) fn check_mtu_allows_ipv6(
    bridge: &IfName,
    addresses: &[IpNetwork],
    mtu: u32,
) -> Result<()> {
    if mtu < IPV6_MIN_MTU
        && let Some(ip) = addresses.iter().find(|ip| ip.is_ipv6())
    {
        return Err(Error::conflict(format!(
            "the address {ip} of bridge `{bridge}` needs an MTU of {IPV6_MIN_MTU}"
        ))
        .with_hint("pass a larger --mtu"));
    }
    Ok(())
}

/// Recomputes and sets the MTU of a Linux bridge that netpipe created. The kernel adjusts the MTU
/// automatically only until it has been set explicitly (`br_mtu_auto_adjust` in
/// net/bridge/br_if.c).
pub fn recompute_and_set_kernel_bridge_mtu(ctx: &Context, bridge: &IfName) -> Result<()> {
    let _lock = ctx.lock_bridge(bridge)?;
    let Some(bridge_mtus) =
        BridgeMtuSnapshot::read(ctx, bridge)?.filter(BridgeMtuSnapshot::is_own_linux_bridge)
    else {
        return Ok(());
    };

    let min_port_mtu = bridge_mtus.ports.iter().map(|port| port.mtu).min();
    // Without a configured MTU, do what the kernel would do by itself, and take the smallest
    // port's.
    let mtu = match min_port_mtu {
        Some(mtu) if bridge_mtus.configured_mtu.is_none() => mtu,
        _ => bridge_mtus.to_limits().default_mtus().bridge,
    };
    run_steps_or_roll_back(
        ctx,
        &mut ctx.open_host_netlink()?,
        &plan_bridge_mtu(bridge, mtu, bridge_mtus.link.mtu),
    )
}

pub(super) fn plan_bridge_mtu(bridge: &IfName, mtu: u32, before: u32) -> Vec<Step> {
    let mut steps = Vec::new();
    if mtu != before {
        steps.push(Step::build_set_mtu_step(NetnsSide::Host, bridge, mtu, before));
    }

    // If the MTU becomes large enough for IPv6 again, disable `accept_ra` again. A link that
    // regains IPv6 gets the default sysctls (`addrconf_notify` in net/ipv6/addrconf.c).
    if before < IPV6_MIN_MTU && mtu >= IPV6_MIN_MTU {
        steps.extend(disable_accept_ra_step(
            bridge,
            linux_bridge::read_default_accept_ra().as_deref(),
        ));
    }
    steps
}

/// Clears the MTU that each of the bridge's tunnels has saved as the bridge's original one, so that
/// removing a tunnel does not undo a later change of the bridge's MTU. Skips a tunnel that is being
/// changed. The caller holds the bridge's lock.
pub(crate) fn clear_bridge_mtu_in_tunnel_records(ctx: &Context, bridge: &IfName) -> Result<()> {
    let registry = ctx.registry()?;
    for tunnel in registry.tunnels()? {
        // `bridge_mtu` is the saved original MTU, and `replaces` is set while the tunnel is being
        // changed.
        if tunnel.bridge.as_ref() == Some(bridge)
            && tunnel.bridge_mtu.is_some()
            && tunnel.replaces.is_none()
        {
            registry
                .update_record(&tunnel, &TunnelRecord { bridge_mtu: None, ..tunnel.clone() })?;
        }
    }
    Ok(())
}

/// Returns whether the attachment can have `mtu`. An attachment that cannot, because it uses IPv6,
/// gets a warning and does not stop the others.
fn accepts_mtu_or_warn(ctx: &Context, record: &AttachmentRecord, mtu: u32) -> bool {
    let result = check_attachment_accepts_mtu(record, mtu);
    if let Err(error) = &result {
        ctx.warn(format!(
            "`{}` of `{}` keeps its MTU of {}: {error}",
            record.owner.ifname, record.owner.target, record.mtu
        ));
    }
    result.is_ok()
}

/// Sets the MTU of both ends of an attachment. The record is updated last, so that a command
/// repeated after a crash still finds the attachment to resize.
pub(crate) fn set_attachment_mtu(
    ctx: &Context,
    limits: &MtuLimits,
    listed_record: &AttachmentRecord,
    mtu: u32,
) -> Result<()> {
    // Lock the container, and go on with the record as it is under that lock instead of
    // `listed_record`.
    let Some(locked) = target_state::query_and_lock_attachment(ctx, listed_record)? else {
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
    let resized = record_with_new_mtu(limits, record, mtu);

    // A target that is not running here gets the MTU from its record when the link is recreated.
    let TargetState::Here(resolved_target) = &locked.target_state else {
        return registry.update_attachment(record, &resized);
    };

    let mut open_target = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    let is_increase = mtu > record.mtu || resized.port_mtu() > record.port_mtu();
    let mut steps = plan_veth_pair_mtu(&mut open_target, &resized, is_increase)?;
    if mtu == record.mtu {
        steps.retain(|step| matches!(step, Step::SetMtu { side: NetnsSide::Host, .. }));
    }
    let mut executor = open_target.executor(ctx);
    let outcome =
        executor.run_steps(&steps).and_then(|()| registry.update_attachment(record, &resized));
    // The record is written last, so a failure leaves nothing to restore in it.
    let restore_no_record = || Ok(());
    keep_or_roll_back_steps(executor, outcome, restore_no_record)
}

/// Plans the MTU of both ends of an attachment's veth pair, in a safe order. An end that is missing
/// or needs no change gets no step.
fn plan_veth_pair_mtu(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    is_increase: bool,
) -> Result<Vec<Step>> {
    // When lowering the MTU, skip a veth end whose MTU someone else has lowered even further.
    let plan_end = |side, name, mtu: u32, link: &Link| {
        let needs_change = if is_increase { link.mtu != mtu } else { link.mtu > mtu };
        needs_change.then(|| Step::build_set_mtu_step(side, name, mtu, link.mtu))
    };

    let dev = &record.owner.ifname;
    let mut steps = Vec::new();
    if let Some(link) = open_target.netns_state.link(dev) {
        steps.extend(plan_end(NetnsSide::Target, dev, record.interface_mtu_capped_by_dhcp(), link));
    }
    if let Some(name) = &record.host_ifname
        && let Some(link) = links::find(&mut open_target.host_netlink, name)?
    {
        steps.extend(plan_end(NetnsSide::Host, name, record.port_mtu(), &link));
    }

    // Raise the host's end first and lower it last, so that the container never sends larger
    // packets than the host's end accepts.
    if is_increase {
        steps.reverse();
    }
    Ok(steps)
}
