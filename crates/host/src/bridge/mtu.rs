//! Keeps the MTU of a bridge and of its containers in line with what the bridge can carry.
//!
//! Suppose the containers on `br0` have an MTU of 1500, and the user adds a VXLAN tunnel to the
//! bridge. The tunnel carries only 1450 bytes, so full-sized packets to other hosts would be lost.
//! netpipe therefore lowers the MTU of the bridge and of each container's interface (an
//! *attachment*) to 1450, and raises it again when the tunnel goes.
//!
//! Several MTUs are involved:
//! - The *configured* MTU is the one that the user has set on the bridge, if any.
//! - The *limit* is what an attachment gets by default (`default_attachment_mtu`). It follows from
//!   the configured MTU, the bridge's NICs and its tunnels, and is 1450 in the example.
//! - `old_limit` is the limit before a change, 1500 in the example.
//! - An attachment's *original* MTU (`asked_mtu` in its record) is what it had before netpipe
//!   lowered it. An attachment with its own `--mtu` rises no further than that.
//!
//! The router of a *tenant* (an isolated group of networks) is a namespace with a veth pair into
//! the bridge, and follows the limit too.
//!
//! Start at `update_bridge_and_port_mtus`. To change an attachment's MTU, the caller must hold no
//! bridge or tunnel lock, because the attachment's container or namespace must be locked first.

use ipnetwork::IpNetwork;

use super::linux_bridge::{self, is_created_by_netpipe};
use super::{bridge_record, ovs_bridge, port};
use netpipe_base::{Error, Result, command};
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
    let Some(bridge_mtus) = BridgeAndPortMtus::read(ctx, bridge)? else {
        return Ok(());
    };
    // Resize the ports first, because the bridge's own MTU may be taken from its smallest port.
    let select_all_ports = |_mtu| true;
    bridge_mtus.update_port_mtus(ctx, old_limit, select_all_ports)?;
    recompute_and_set_kernel_bridge_mtu(ctx, bridge)?;
    disable_accept_ra_again(ctx, bridge, old_limit)
}

/// The inputs that determine the MTUs on a bridge. A dry run edits the public fields to simulate a
/// change.
pub(crate) struct BridgeAndPortMtus {
    name: IfName,
    link: Link,
    /// The MTU that the user has set on the bridge. `None` if the MTU follows the ports.
    pub configured_mtu: Option<u32>,
    pub ports: Vec<Link>,
    /// The bridge's tunnels, except those that are being removed.
    pub tunnels: Vec<TunnelRecord>,
}

impl BridgeAndPortMtus {
    /// Reads the bridge, its ports and its tunnels. Returns `None` if there is no such bridge.
    pub fn read(ctx: &Context, name: &IfName) -> Result<Option<Self>> {
        let Some((link, ports)) = read_bridge_and_port_links(ctx, name)? else {
            return Ok(None);
        };
        let mut tunnels = ctx.registry()?.tunnels()?;
        tunnels.retain(|tunnel| tunnel.bridge.as_ref() == Some(name) && !tunnel.removing);

        let configured_mtu = find_configured_mtu(ctx, name, &link, &ports)?;

        Ok(Some(Self {
            name: name.clone(),
            link,
            configured_mtu,
            ports,
            tunnels,
        }))
    }

    /// Returns whether this is a Linux bridge, not an Open vSwitch one, and netpipe created it.
    fn is_own_linux_bridge(&self) -> bool {
        self.link.is_bridge() && is_created_by_netpipe(&self.link)
    }

    /// Returns the MTU of an attachment for which no MTU was requested: the bridge's configured
    /// MTU, or else its smallest NIC's, limited by its tunnels' MTUs.
    pub fn default_attachment_mtu(&self) -> u32 {
        // The ports that netpipe has not created are taken to be NICs. netpipe's own ports follow
        // the limit, so they must not determine it.
        let nics = self
            .ports
            .iter()
            .filter(|port| !links::has_owner_mark(port));
        let mut bridge_limit = self
            .configured_mtu
            .or_else(|| nics.map(|nic| nic.mtu).min());
        // If the bridge has no configured MTU and no NIC, a Linux bridge may rise to the MTU of its
        // tunnels. An Open vSwitch bridge is limited to the default MTU.
        if bridge_limit.is_none() && !self.link.is_bridge() {
            bridge_limit = Some(DEFAULT_MTU);
        }

        let tunnel_mtus = self.tunnels.iter().map(|tunnel| tunnel.mtu);
        tunnel_mtus.chain(bridge_limit).min().unwrap_or(DEFAULT_MTU)
    }

    /// Lists the attachments whose MTU has to change, each with its new MTU. `old_limit` is the
    /// default MTU of attachments before the change.
    pub fn list_attachments_to_resize(
        &self,
        ctx: &Context,
        old_limit: u32,
    ) -> Result<Vec<(AttachmentRecord, u32)>> {
        let limit = self.default_attachment_mtu();
        let is_foreign_linux_bridge = self.link.is_bridge() && !is_created_by_netpipe(&self.link);

        let mut to_resize = Vec::new();
        for record in ctx.registry()?.attachments_on_link(&self.name)? {
            let is_explicit = record.own_mtu;
            let original_mtu = record.asked_mtu;
            let mtu = attachment_mtu_after_bridge_change(
                is_explicit,
                record.mtu,
                original_mtu,
                old_limit,
                limit,
            );
            // On a Linux bridge that is not netpipe's, raise a port's MTU only if it equals the old
            // default MTU. An administrator may have fixed the bridge's MTU, which the kernel does
            // not report, and a raised port could then exceed the bridge.
            let may_exceed_bridge =
                is_foreign_linux_bridge && mtu > record.mtu && record.mtu != old_limit;
            // Resize just the attachments that are ports of the bridge, not a macvlan on it, for
            // example.
            if mtu != record.mtu
                && !may_exceed_bridge
                && matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs)
            {
                to_resize.push((record, mtu));
            }
        }
        Ok(to_resize)
    }

    /// Updates the MTU of the attachments and router links for whose current MTU `selects_mtu`
    /// returns true.
    pub fn update_port_mtus(
        &self,
        ctx: &Context,
        old_limit: u32,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<()> {
        let mut to_resize = self.list_attachments_to_resize(ctx, old_limit)?;
        to_resize.retain(|(record, _)| selects_mtu(record.mtu));
        for (record, mtu) in to_resize {
            if accepts_mtu_or_warn(ctx, &record, mtu) {
                set_attachment_mtu(ctx, &record, mtu)?;
            }
        }

        run_steps_or_roll_back(
            ctx,
            &mut ctx.open_host_netlink()?,
            &self.plan_router_link_mtus(ctx, selects_mtu)?,
        )
    }

    /// Plans the MTU of both ends of each router's link into the bridge. Both ends have the same
    /// name.
    fn plan_router_link_mtus(
        &self,
        ctx: &Context,
        selects_mtu: impl Fn(u32) -> bool,
    ) -> Result<Vec<Step>> {
        // Never go below the IPv6 minimum, or the gateway would lose its IPv6 address.
        let mtu = self.default_attachment_mtu().max(IPV6_MIN_MTU);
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

            // Set the bridge's end on the host, and then the other end inside the router's
            // namespace.
            steps.push(Step::new_set_mtu(NetnsSide::Host, &name, mtu, port.mtu));
            let router = HostOrRouterNetns::Router(names::router_netns_name(&tenant, store));
            let router_end_mtu = NetnsConfigObject::Mtu(name, mtu);
            steps.push(router.wrap_step(RouterStep::Add(router_end_mtu)));
        }
        Ok(steps)
    }

    /// Returns the shell commands that [`update_bridge_and_port_mtus`] would run.
    pub fn dry_run_commands(&self, ctx: &Context, old_limit: u32) -> Result<Vec<String>> {
        let mut commands = Vec::new();
        // Each attachment takes one command inside the container, and one for the host's end of its
        // veth pair.
        for (record, mtu) in self.list_attachments_to_resize(ctx, old_limit)? {
            if !accepts_mtu_or_warn(ctx, &record, mtu) {
                continue;
            }
            let owner = &record.owner;
            commands.push(
                command!(
                    "netpipe exec",
                    owner.target,
                    "ip link set",
                    owner.ifname,
                    "mtu",
                    mtu
                )
                .to_string(),
            );
            if let Some(name) = record.host_ifname {
                commands.push(command!("ip link set", name, "mtu", mtu).to_string());
            }
        }

        // Then come the routers' links, and the bridge itself.
        let limit = self.default_attachment_mtu();
        let differs_from_limit = |mtu| mtu != limit;
        let mut steps = self.plan_router_link_mtus(ctx, differs_from_limit)?;
        if self.is_own_linux_bridge() {
            steps.extend(plan_bridge_mtu(&self.name, limit, self.link.mtu));
        }
        commands.extend(steps_to_shell_commands(&steps, super::NO_NETNS_PREFIX));
        Ok(commands)
    }
}

/// Returns the MTU that a new attachment to the bridge gets without `--mtu`, or `None` if the
/// bridge does not exist.
pub fn find_default_attachment_mtu(ctx: &Context, bridge: &IfName) -> Result<Option<u32>> {
    Ok(BridgeAndPortMtus::read(ctx, bridge)?
        .map(|bridge_mtus| bridge_mtus.default_attachment_mtu()))
}

/// Sets `accept_ra` to 0 again on a netpipe bridge whose previous MTU, `old_limit`, was too small
/// for IPv6, because a link that regains IPv6 gets the default sysctls. Skips a bridge that has
/// taken over a NIC's addresses.
pub fn disable_accept_ra_again(ctx: &Context, bridge: &IfName, old_limit: u32) -> Result<()> {
    if old_limit >= IPV6_MIN_MTU {
        return Ok(());
    }

    let netlink = &mut ctx.open_host_netlink()?;
    if !is_own_bridge(ctx, netlink, bridge)? || port::bridge_has_nic_addresses(ctx, bridge)? {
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
            "the address {ip} of `{bridge}` needs an MTU of {IPV6_MIN_MTU}"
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
        BridgeAndPortMtus::read(ctx, bridge)?.filter(BridgeAndPortMtus::is_own_linux_bridge)
    else {
        return Ok(());
    };

    let min_port_mtu = bridge_mtus.ports.iter().map(|port| port.mtu).min();
    // Without a configured MTU, do what the kernel would do by itself, and take the smallest
    // port's.
    let mtu = match min_port_mtu {
        Some(mtu) if bridge_mtus.configured_mtu.is_none() => mtu,
        _ => bridge_mtus.default_attachment_mtu(),
    };
    run_steps_or_roll_back(
        ctx,
        &mut ctx.open_host_netlink()?,
        &plan_bridge_mtu(bridge, mtu, bridge_mtus.link.mtu),
    )
}

/// Plans changing the bridge's own MTU from `before` to `mtu`. The plan is empty if the two are
/// equal.
pub(super) fn plan_bridge_mtu(bridge: &IfName, mtu: u32, before: u32) -> Vec<Step> {
    let mut steps = Vec::new();
    if mtu != before {
        steps.push(Step::new_set_mtu(NetnsSide::Host, bridge, mtu, before));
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

/// Returns the MTU that the user has set on a bridge, or `None` if the MTU follows the ports.
fn find_configured_mtu(
    ctx: &Context,
    name: &IfName,
    link: &Link,
    ports: &[Link],
) -> Result<Option<u32>> {
    if let Some(config) = bridge_record::find(ctx, name)?.and_then(|record| record.config) {
        // A bridge that has taken over a NIC's addresses stands in for that NIC, and has its MTU.
        let follows_nic = port::bridge_has_nic_addresses(ctx, name)?;
        return Ok(if follows_nic { None } else { config.mtu });
    }
    // A bridge that netpipe created without recording options, such as an automatic one, has no
    // configured MTU.
    if is_created_by_netpipe(link) {
        return Ok(None);
    }

    // The bridge is not netpipe's. If its MTU differs from that of its smallest port, assume that
    // an administrator has set it.
    let min_port_mtu = ports.iter().map(|port| port.mtu).min();
    Ok((min_port_mtu != Some(link.mtu)).then_some(link.mtu))
}

/// Returns the link of a Linux or Open vSwitch bridge and the links of its ports, or `None` if
/// there is no such bridge.
fn read_bridge_and_port_links(ctx: &Context, name: &IfName) -> Result<Option<(Link, Vec<Link>)>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let Some(link) = links::find(netlink, name)? else {
        return Ok(None);
    };
    if link.is_bridge() {
        return Ok(linux_bridge::find(ctx, name)?.map(|bridge| (bridge.link, bridge.ports)));
    }
    if !ovs_bridge::exists(ctx, name)? {
        return Ok(None);
    }

    // Open vSwitch lists the ports by name, so pick the host's links that have those names.
    let mut ports = links::list(netlink)?;
    let Some(ovs_state) = ovs_bridge::find(ctx, name)? else {
        return Ok(None);
    };
    ports.retain(|port_link| {
        ovs_state
            .bridge
            .ports_except_local()
            .any(|row| row.is_system_port() && row.name == port_link.name)
    });
    Ok(Some((link, ports)))
}

/// Returns an attachment's MTU after the bridge's limit has changed from `old_limit` to `limit`.
///
/// `is_explicit` says whether the user requested the attachment's MTU, and is `None` in the records
/// of earlier releases. `original_mtu` is the MTU before netpipe lowered it. The cases are:
/// - Attached without `--mtu`: it gets the new limit.
/// - Attached with `--mtu`, and lowered since: it recovers as far as the limit allows.
/// - Attached with `--mtu`, and never lowered: it keeps its MTU.
fn attachment_mtu_after_bridge_change(
    is_explicit: Option<bool>,
    current_mtu: u32,
    original_mtu: Option<u32>,
    old_limit: u32,
    limit: u32,
) -> u32 {
    // If `is_explicit` is unknown, an MTU that was never lowered and equals the old limit is taken
    // to be the default.
    let looks_like_default = original_mtu.is_none() && current_mtu == old_limit;
    let follows_bridge = match is_explicit {
        Some(is_explicit) => !is_explicit,
        None => looks_like_default,
    };
    if follows_bridge {
        return limit;
    }

    match original_mtu {
        Some(original_mtu) => original_mtu.min(limit),
        None => current_mtu,
    }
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

/// Fails if `mtu` is too small for the attachment's IPv6 addresses or sysctls.
pub(super) fn check_attachment_accepts_mtu(record: &AttachmentRecord, mtu: u32) -> Result<()> {
    if mtu >= IPV6_MIN_MTU {
        return Ok(());
    }

    // Look for an IPv6 sysctl of this interface, such as `net/ipv6/conf/eth0/accept_ra`.
    let link_infix = format!("/{}/", record.owner.ifname);
    let mut keys = record.sysctls.iter().map(|setting| &setting.key);
    if keys.any(|key| key.starts_with("net/ipv6/") && key.contains(&link_infix)) {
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

/// Sets the MTU of both ends of an attachment. The record is updated last, so that a command
/// repeated after a crash still finds the attachment to resize.
pub(crate) fn set_attachment_mtu(
    ctx: &Context,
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
    // Remember the original MTU for as long as the attachment is below it.
    let original_mtu = record.asked_mtu.unwrap_or(record.mtu);
    let resized = AttachmentRecord {
        mtu,
        asked_mtu: (original_mtu > mtu).then_some(original_mtu),
        ..record.clone()
    };

    // A target that is not running here gets the MTU from its record when the link is recreated.
    let TargetState::Here(resolved_target) = &locked.target_state else {
        return registry.update_attachment(record, &resized);
    };

    let mut open_target = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    let is_increase = mtu > record.mtu;
    let steps = plan_veth_pair_mtu(&mut open_target, &resized, is_increase)?;
    let mut executor = open_target.executor(ctx);
    let outcome = executor
        .run_steps(&steps)
        .and_then(|()| registry.update_attachment(record, &resized));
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
        let needs_change = if is_increase {
            link.mtu != mtu
        } else {
            link.mtu > mtu
        };
        needs_change.then(|| Step::new_set_mtu(side, name, mtu, link.mtu))
    };

    // Plan the container's end, and then the host's.
    let dev = &record.owner.ifname;
    let mut steps = Vec::new();
    if let Some(link) = open_target.netns_state.link(dev) {
        steps.extend(plan_end(
            NetnsSide::Target,
            dev,
            record.target_side_mtu(),
            link,
        ));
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

#[cfg(test)]
mod tests {
    use super::attachment_mtu_after_bridge_change;

    #[test]
    fn only_an_mtu_that_came_from_the_bridge_follows_it() {
        let raise = |is_explicit, current_mtu, original_mtu| {
            attachment_mtu_after_bridge_change(is_explicit, current_mtu, original_mtu, 1400, 9000)
        };
        assert_eq!(raise(Some(false), 1400, Some(1500)), 9000);
        assert_eq!(raise(Some(true), 1400, None), 1400);
        assert_eq!(raise(Some(true), 1400, Some(1450)), 1450);
        assert_eq!(raise(None, 1400, None), 9000);
        assert_eq!(raise(None, 1300, None), 1300);
    }
}
