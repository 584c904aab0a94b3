//! The Open vSwitch side of `netpipe tunnel`.
//!
//! Such a tunnel is no kernel link, but a port in the database, or one for each peer of a mesh. An
//! administrator may have added options or VLANs with `ovs-vsctl`, so an update keeps what netpipe
//! does not manage. A port is changed or deleted only if it has netpipe's owner mark. Here, `link`
//! is a `TunnelRecord` for just one port, split off from the tunnel's record.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{ExistingTunnelPolicy, build_minimal_record, context_with_tunnel_ovs_db, mtu};
use crate::bridge::linux_bridge;
use crate::ovs_port_owner::TUNNEL_OWNER_MARK;
use crate::ownership;
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::{self, OvsBridge, interface_type_to_tunnel_kind};
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_lookup::underlay;
use netpipe_plan::link_kind::bridge::disable_accept_ra_step;
use netpipe_plan::link_kind::ovs as plan;
use netpipe_plan::{NetnsSide, OvsStep, Step};
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{
    IfName, LinkKind, LinkSpec, PortVlanMode, PortVlans, TunnelEncapParams, TunnelKind, TunnelSpec,
    VlanId, escape_and_truncate,
};
use netpipe_sys::ovsdb::{self, OvsPortConfig, OvsPortRow, OvsPortVlans};
use netpipe_sys::sysctl;

/// The default TTL of a tunnel, in both Open vSwitch and netpipe.
const DEFAULT_TTL: u8 = 64;

/// The TTL value that means "copy the inner packet's TTL".
const INHERIT_TTL: u8 = 0;

/// The type of service value that means "copy the inner packet's type of service".
const INHERIT_TOS: u8 = 1;

/// The Open vSwitch interface options that are set from the tunnel's record
/// (ovs-vswitchd.conf.db(5), "Tunnel Options").
const MANAGED_INTERFACE_OPTIONS: [&str; 6] =
    ["remote_ip", "local_ip", "key", "dst_port", "ttl", "tos"];

#[derive(Debug)]
pub struct OvsTunnelPort {
    pub name: String,
    pub bridge: String,
    /// The port's access VLAN. `None` for a trunk, or a port without VLAN settings.
    pub vlan: Option<VlanId>,
    pub encap: TunnelEncapParams,
    /// The tunnel's MTU. `None` if the remote endpoint is not an address that the host can route
    /// to.
    pub mtu: Option<u32>,
    /// Whether the port is labelled as one of netpipe's tunnels (`TUNNEL_OWNER_MARK`).
    pub owned: bool,
    /// The error that Open vSwitch reports for the port's interface, if any.
    pub error: Option<String>,
}

/// Plans creating or updating the tunnel's Open vSwitch ports, as
/// `plan::tunnel::plan_converging_all_tunnel_links` does for kernel links.
pub(super) fn plan_create_or_update_ports(
    ctx: &Context,
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    existing_policy: ExistingTunnelPolicy,
) -> Result<Vec<Step>> {
    let Some(bridge_name) = &record.bridge else {
        return Ok(Vec::new());
    };
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    let bridge = resolve_ovs_bridge_by_name(ctx, bridge_name)?;

    let mut steps = save_bridge_owner_and_plan_creation(ctx, &bridge)?;
    steps.extend(plan_setting_half_created_bridge_up(ctx, &bridge)?);

    // Look up the port that has each link's name. With `Ignore`, the tunnel is being replaced, so
    // every port counts as missing.
    let tunnel_links = record.split_into_record_per_link();
    let mut client = ctx.connect_ovsdb()?;
    let mut existing_ports = Vec::new();
    for link in &tunnel_links {
        let found = ovsdb::find_port_and_bridge(&mut client, link.name.as_str())?;
        existing_ports.push(match existing_policy {
            ExistingTunnelPolicy::Respect => {
                found.map(|(bridge, row)| ExistingPort { bridge, row })
            }
            ExistingTunnelPolicy::Ignore => None,
        });
    }

    // A new port copies the VLANs of the tunnel's existing ports, because the record may not list
    // them all.
    let sibling_vlan =
        existing_ports.iter().flatten().find_map(|port| port.row.access_or_trunk_vlan());

    let planner = PortPlanner { old_record, record, bridge_name, bridge: &bridge };
    for (link, existing_port) in tunnel_links.iter().zip(existing_ports) {
        if let Some(existing_port) = existing_port {
            steps.extend(planner.plan_update(link, &existing_port)?);
        } else {
            reject_link_with_port_name(ctx, &link.name, existing_policy)?;
            steps.push(planner.plan_addition(link, sibling_vlan.clone()));
        }
    }
    Ok(steps)
}

/// A port in the database that has the name of one of the tunnel's links.
struct ExistingPort {
    bridge: String,
    row: OvsPortRow,
}

/// Plans the individual ports of a tunnel that changes from `old_record` to `record`.
struct PortPlanner<'a> {
    old_record: &'a TunnelRecord,
    record: &'a TunnelRecord,
    bridge_name: &'a IfName,
    bridge: &'a OvsBridge,
}

impl PortPlanner<'_> {
    /// Plans adding the port of `link`. `sibling_vlan` is the VLAN mode of the tunnel's other ports.
    fn plan_addition(&self, link: &TunnelRecord, sibling_vlan: Option<PortVlanMode>) -> Step {
        Step::Ovs(OvsStep::AddPort {
            db: self.bridge.db.clone(),
            port: self.desired_config(link, sibling_vlan),
        })
    }

    /// Plans updating the port of `link`, or returns `None` if it already matches. Fails if
    /// `existing` is not a port of this tunnel.
    fn plan_update(&self, link: &TunnelRecord, existing: &ExistingPort) -> Result<Option<Step>> {
        let row = &existing.row;
        if existing.bridge != self.bridge_name.as_str()
            || row.owner_mark() != Some(TUNNEL_OWNER_MARK)
        {
            return Err(port_name_in_use_error(&existing.bridge, row));
        }

        let mut desired = self.desired_config(link, row.access_or_trunk_vlan());
        // Keep an existing `protected` flag, unless netpipe set it because the old tunnel was a mesh.
        if row.protected && !self.old_record.has_bridge_port_per_remote_host() {
            desired.protected = true;
        }
        keep_existing_options(&mut desired, row, link.encap.kind);

        let current = with_current_settings(&desired, row);
        if desired == current {
            return Ok(None);
        }
        Ok(Some(Step::Ovs(OvsStep::SetPort {
            db: self.bridge.db.clone(),
            port: Box::new(desired),
            before: Box::new(current),
        })))
    }

    /// Returns the configuration that the port of `link` should have, given its current VLAN mode.
    fn desired_config(
        &self,
        link: &TunnelRecord,
        current_mode: Option<PortVlanMode>,
    ) -> OvsPortConfig {
        OvsPortConfig {
            vlan: OvsPortVlans::given_vlan_mode_or_all_vlans(desired_port_vlan(
                self.old_record,
                self.record,
                current_mode,
            )),
            // Protected ports do not forward to each other, which prevents loops in a mesh.
            protected: self.record.has_bridge_port_per_remote_host(),
            ..build_port_config(link, self.bridge_name)
        }
    }
}

/// Fails if a link of the host has the name of a new port, unless the policy ignores such a link.
fn reject_link_with_port_name(
    ctx: &Context,
    name: &IfName,
    existing_policy: ExistingTunnelPolicy,
) -> Result<()> {
    let same_named_link = links::find(&mut ctx.open_host_netlink()?, name)?;
    if existing_policy == ExistingTunnelPolicy::Respect
        && let Some(foreign_link) = same_named_link
    {
        return Err(underlay::link_name_taken_by_non_tunnel_error(&foreign_link));
    }
    Ok(())
}

fn save_bridge_owner_and_plan_creation(ctx: &Context, bridge: &OvsBridge) -> Result<Vec<Step>> {
    ownership::save_ovs_bridge_owner_or_reject_awaited(ctx, bridge)?;
    if bridge.row.is_some() {
        return Ok(Vec::new());
    }

    let store = Some(ctx.store_id()?);
    let mac = linux_bridge::default_mac(ctx, &bridge.name);
    let mtu = None;
    let accept_ra = linux_bridge::read_default_accept_ra();
    Ok(plan::create_bridge_steps(bridge, store, mac, mtu, accept_ra.as_deref()))
}

/// Plans disabling `accept_ra` on an automatically created bridge and setting it up, if a killed
/// command left the bridge down.
fn plan_setting_half_created_bridge_up(ctx: &Context, bridge: &OvsBridge) -> Result<Vec<Step>> {
    let auto_bridge_mark = auto_bridge_owner_mark(Some(ctx.store_id()?));
    let (Some(bridge_row), Some(link)) = (&bridge.row, &bridge.link) else {
        return Ok(Vec::new());
    };
    if bridge_row.owner_mark() != Some(&auto_bridge_mark) || link.up {
        return Ok(Vec::new());
    }

    let name = &bridge.name;
    let accept_ra = sysctl::get(&format!("net/ipv6/conf/{name}/accept_ra"));
    let mut steps: Vec<_> =
        disable_accept_ra_step(name, accept_ra.as_deref()).into_iter().collect();
    steps.push(Step::build_link_up_step(NetnsSide::Host, name));
    Ok(steps)
}

/// Copies into `port` the existing interface options that netpipe does not manage. Also copies the
/// managed options if they describe the same encapsulation as `port`, because one value can be
/// written in several ways.
fn keep_existing_options(port: &mut OvsPortConfig, port_row: &OvsPortRow, kind: TunnelKind) {
    let interface = port_row.first_interface().cloned().unwrap_or_default();
    let has_same_encap =
        parse_encap_options(kind, &interface.options) == parse_encap_options(kind, &port.options);

    for (key, value) in interface.options {
        if has_same_encap || !MANAGED_INTERFACE_OPTIONS.contains(&key.as_str()) {
            port.options.insert(key, value);
        }
    }
}

/// Returns a copy of `port` with the settings that the database currently has in `port_row`.
fn with_current_settings(port: &OvsPortConfig, port_row: &OvsPortRow) -> OvsPortConfig {
    let interface = port_row.first_interface().cloned().unwrap_or_default();
    OvsPortConfig {
        kind: Some(interface.kind),
        options: interface.options,
        vlan: OvsPortVlans::given_vlan_mode_or_all_vlans(port_row.access_or_trunk_vlan()),
        protected: port_row.protected,
        ..port.clone()
    }
}

/// Returns the VLAN mode that the port should have when `record` replaces `old_record`.
///
/// `current_mode` is the port's mode in the database, which someone else may have changed:
/// - The new record has trunk VLANs: the port gets those, and keeps any that someone else has
///   added.
/// - The new record has an access VLAN: the port gets that.
/// - The new record has no VLANs, but the old one had: the port loses its VLAN settings.
/// - Neither record has VLANs: `current_mode` stays.
fn desired_port_vlan(
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    current_mode: Option<PortVlanMode>,
) -> Option<PortVlanMode> {
    // A record's `vlan` is its access VLAN, and its `vlans` are the VLANs of a trunk.
    let was_access_port = old_record.vlan.is_some();
    // If netpipe made the port an access port, that mode is not someone else's setting, and is not
    // carried over.
    let inherited_mode = if was_access_port { None } else { current_mode };

    if !record.vlans.is_empty() {
        return desired_trunk(old_record, record, inherited_mode.as_ref());
    }
    if let Some(access_vlan) = record.vlan {
        return Some(PortVlanMode::Access(access_vlan));
    }
    let was_trunk = !old_record.vlans.is_empty();
    if was_trunk { None } else { inherited_mode }
}

/// Returns a trunk with the VLANs of `record`, plus those of `current_mode` that `old_record` did not
/// add. If no trunk can express that mixture, returns the trunk that `record` alone describes.
fn desired_trunk(
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    current_mode: Option<&PortVlanMode>,
) -> Option<PortVlanMode> {
    // Unlike a Linux bridge, Open vSwitch puts new ports in no default VLAN.
    let default_pvid = None;
    // Take the old record's VLANs out of the port's, which leaves someone else's. Then add the new
    // record's.
    let current_vlans = current_mode.map_or_default(PortVlans::from);
    let unrecorded_vlans =
        old_record.vlans.port_vlans_with_edits_reverted(current_vlans, default_pvid);
    let merged_vlans = record.vlans.port_vlans_with_edits_applied(unrecorded_vlans, default_pvid);

    let trunk = merged_vlans.as_trunk().or_else(|| record.vlans.as_trunk())?;
    Some(PortVlanMode::Trunk(trunk))
}

/// Looks up the Open vSwitch bridge `name`, which may have yet to be created. Fails if the name
/// refers to something else.
pub(super) fn resolve_ovs_bridge_by_name(ctx: &Context, name: &IfName) -> Result<OvsBridge> {
    let mut netlink = ctx.open_host_netlink()?;
    let existing_link = links::find(&mut netlink, name)?;
    let link_spec = LinkSpec { kind: Some(LinkKind::Ovs), name: name.clone() };

    let bridge = ovs::resolve_link_spec_as_bridge(
        &mut netlink,
        &link_spec,
        existing_link.as_ref(),
        &ctx.ovs_connect_options(),
    )?;
    bridge.ok_or_else(|| {
        Error::conflict(format!("`{name}` is not an Open vSwitch bridge"))
            .with_hint("see `netpipe bridge list`")
    })
}

fn build_port_config(link: &TunnelRecord, bridge: &IfName) -> OvsPortConfig {
    let encap = &link.encap;
    let kind = match encap.kind {
        TunnelKind::Vxlan => "vxlan",
        TunnelKind::Geneve => "geneve",
        _ if encap.is_over_ipv6() => "ip6gre",
        _ => "gre",
    };

    OvsPortConfig {
        bridge: bridge.clone(),
        name: link.name.clone(),
        kind: Some(kind.into()),
        options: build_interface_options(link),
        vlan: OvsPortVlans::All,
        protected: false,
        mark: TUNNEL_OWNER_MARK.into(),
    }
}

/// Builds the interface options for one link of a tunnel. Omits those that have their default
/// values.
fn build_interface_options(link: &TunnelRecord) -> BTreeMap<String, String> {
    let encap = &link.encap;
    let format_or_inherit = |number: u8, inherit_value: u8| {
        if number == inherit_value { "inherit".to_owned() } else { number.to_string() }
    };
    let mut options = BTreeMap::new();
    let mut set_option = |key: &str, value: String| {
        options.insert(key.to_owned(), value);
    };

    if let Some(remote) = encap.remote {
        set_option("remote_ip", remote.to_string());
    }
    // If the user gave no `--local`, leave `local_ip` out, so that the tunnel follows changes of
    // the host's address.
    if let Some(local) = encap.local
        && link.chosen_local.is_none()
    {
        set_option("local_ip", local.to_string());
    }
    if let Some(id) = encap.id {
        set_option("key", id.to_string());
    }
    if let Some(port) = encap.port
        && encap.port != encap.kind.default_udp_port()
    {
        set_option("dst_port", port.to_string());
    }
    if encap.ttl != DEFAULT_TTL {
        set_option("ttl", format_or_inherit(encap.ttl, INHERIT_TTL));
    }
    if encap.tos != 0 {
        set_option("tos", format_or_inherit(encap.tos, INHERIT_TOS));
    }
    // Enable checksums for UDP over IPv6, because Linux drops such packets if they have none.
    if encap.is_over_ipv6() && !encap.kind.is_gre() {
        set_option("csum", "true".into());
    }
    options
}

fn port_name_in_use_error(bridge: &str, port_row: &OvsPortRow) -> Error {
    let name = escape_and_truncate(&port_row.name);
    let error = Error::conflict(format!(
        "`{name}` is a port of the Open vSwitch bridge `{}`, and not this tunnel",
        escape_and_truncate(bridge)
    ));
    if port_row.owner_mark() == Some(TUNNEL_OWNER_MARK) {
        error.with_hint(format!(
            "remove it first: {}",
            command!("netpipe tunnel del", port_row.name)
        ))
    } else {
        error.with_hint("specify another name")
    }
}

pub(super) fn plan_port_deletion(ctx: &Context, link: &TunnelRecord) -> Step {
    Step::Ovs(OvsStep::DelPort {
        db: context_with_tunnel_ovs_db(ctx, link).ovsdb_address(),
        name: link.name.clone(),
        mark: TUNNEL_OWNER_MARK.into(),
    })
}

/// Plans removing a tunnel's ports, and also its bridge if that was created automatically and is
/// unused.
pub(super) fn plan_teardown(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    if !ctx.has_ovs() {
        ctx.warn(format!(
            "Open vSwitch is not running, so only the record of `{}` is removed",
            record.name
        ));
        return Ok(Vec::new());
    }

    let mut steps = Vec::from_iter(
        record.split_into_record_per_link().iter().map(|link| plan_port_deletion(ctx, link)),
    );

    // If no attachment uses the bridge, try deleting it too. The step's `mark` and `only_unused`
    // restrict that to an automatically created bridge without ports or addresses.
    if let Some(bridge) = &record.bridge
        && !ctx.registry()?.is_link_used_by_attachment(bridge)?
    {
        steps.push(Step::Ovs(OvsStep::DelBridge {
            db: ctx.ovsdb_address(),
            name: bridge.clone(),
            mark: auto_bridge_owner_mark(Some(ctx.store_id()?)),
            only_unused: true,
        }));
    }
    Ok(steps)
}

pub(super) fn reject_foreign_port(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.has_ovs()
        && let Some((_, port)) =
            ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, name.as_str())?
        && port.owner_mark() != Some(TUNNEL_OWNER_MARK)
    {
        return Err(Error::conflict("it is not managed by netpipe, so it was not removed")
            .with_hint(format!("remove it yourself: {}", command!("ovs-vsctl del-port", name))));
    }
    Ok(())
}

pub(super) fn reject_unsupported_options(spec: &TunnelSpec) -> Result<()> {
    let (problem, hint) = match spec {
        _ if spec.remote_ip_or_absent_host_fallback().is_none() => {
            ("needs --remote", "specify the other host's address")
        }
        TunnelSpec { dev: Some(_), .. } => {
            ("takes no --dev", "the kernel's route to the remote selects it; see `ip route get`")
        }
        TunnelSpec { mtu: Some(_), .. } => (
            "has no MTU of its own",
            "pass --mtu to `netpipe attach` instead, if the derived MTU is too large",
        ),
        TunnelSpec { learning: false, .. } => {
            ("does not learn MACs, so --no-learning has no effect", "omit it")
        }
        _ => return Ok(()),
    };
    Err(Error::usage(format!("an Open vSwitch tunnel {problem}")).with_hint(hint))
}

/// Lists the tunnel ports of all Open vSwitch bridges, whoever created them. Empty if the host has
/// no Open vSwitch.
pub fn list(ctx: &Context) -> Result<Vec<OvsTunnelPort>> {
    if !ctx.has_ovs() {
        return Ok(Vec::new());
    }

    let mut netlink = ctx.open_host_netlink()?;
    let mut ports = Vec::new();
    for bridge in ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)? {
        for port in bridge.ports_except_local() {
            let Some(interface) = port.first_interface().filter(|interface| interface.is_tunnel())
            else {
                continue;
            };
            let Some(kind) = interface_type_to_tunnel_kind(&interface.kind) else {
                continue;
            };

            ports.push(OvsTunnelPort {
                name: port.name.clone(),
                bridge: bridge.name.clone(),
                vlan: port.access_or_trunk_vlan().and_then(|vlan| vlan.access_vlan()),
                encap: parse_encap_options(kind, &interface.options),
                mtu: ovs::compute_tunnel_mtu(&mut netlink, interface),
                owned: port.owner_mark() == Some(TUNNEL_OWNER_MARK),
                error: interface.error.clone(),
            });
        }
    }
    Ok(ports)
}

/// Lists the tunnel ports in the Open vSwitch database that have the name of one of the record's
/// links.
pub(super) fn list_ports_of_tunnel(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Vec<OvsTunnelPort>> {
    let mut ports = list(&context_with_tunnel_ovs_db(ctx, record))?;
    ports.retain(|port| record.has_link(&port.name));
    Ok(ports)
}

/// Translates a port's interface options into netpipe's tunnel parameters. A missing or invalid
/// option gets its default.
fn parse_encap_options(kind: TunnelKind, options: &BTreeMap<String, String>) -> TunnelEncapParams {
    let parse_ip = |key: &str| options.get(key)?.parse::<IpAddr>().ok();
    let parse_number =
        |key: &str, inherit_value: u8, default: u8| match options.get(key).map(String::as_str) {
            Some("inherit") => inherit_value,
            Some(text) => text.parse().unwrap_or(default),
            None => default,
        };

    TunnelEncapParams {
        kind,
        local: parse_ip("local_ip"),
        remote: parse_ip("remote_ip"),
        id: options.get("key").and_then(|key| key.parse().ok()),
        ttl: parse_number("ttl", INHERIT_TTL, DEFAULT_TTL),
        tos: parse_number("tos", INHERIT_TOS, 0),
        port: options
            .get("dst_port")
            .and_then(|port| port.parse().ok())
            .or(kind.default_udp_port()),
        learning: true,
    }
}

/// Returns synthesised records for Open vSwitch tunnels that have netpipe's owner mark but no
/// record, as after the store was lost.
pub fn list_unrecorded(ctx: &Context) -> Result<Vec<TunnelRecord>> {
    let stored_records = ctx.registry()?.tunnels()?;
    let mut synthesised_records = Vec::new();
    for port in list(ctx)? {
        // A port is recorded if a tunnel has it now, or had it before a change that is still
        // unfinished.
        let is_unrecorded = port.owned
            && !stored_records
                .iter()
                .flat_map(TunnelRecord::this_and_replaced_tunnel_record)
                .any(|record| record.has_link(&port.name));
        if !is_unrecorded {
            continue;
        }
        let Ok(name) = port.name.parse() else {
            continue;
        };
        synthesised_records.push(build_record_from_port(ctx, &name, port)?);
    }
    Ok(synthesised_records)
}

fn build_record_from_port(
    ctx: &Context,
    name: &IfName,
    mut port: OvsTunnelPort,
) -> Result<TunnelRecord> {
    // The port has no option for learning, so derive the record's setting from the kind.
    port.encap.learning = port.encap.kind == TunnelKind::Vxlan;
    let unlimited_mtu = u32::from(u16::MAX);
    let mut record = TunnelRecord {
        ovs: true,
        ovs_db: ctx.ovs_db.clone(),
        bridge: port.bridge.parse().ok(),
        vlan: port.vlan,
        mtu: port.mtu.unwrap_or(unlimited_mtu),
        topology: ctx.registry()?.find_topology_of_unrecorded_tunnel(name)?,
        ..build_minimal_record(ctx, name, port.encap)?
    };

    // A port without `local_ip` sends from the address that the route to its peer selects. Record
    // that address as netpipe's choice, as for a tunnel without `--local`.
    if record.encap.local.is_none() {
        let path = mtu::find_lowest_mtu_path(&mut ctx.open_host_netlink()?, &record);
        record.chosen_local = path.and_then(|path| path.local);
        record.encap.local = record.chosen_local;
    }
    record.paths =
        compare_recorded_paths_with_routes(&mut ctx.open_host_netlink()?, &record)?.paths;
    Ok(record)
}

/// Stores a record for the tunnel if [`list_unrecorded`] reports it.
pub fn adopt_if_unrecorded(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.registry()?.tunnel(name)?.is_none()
        && let Some(record) = super::find(ctx, name)?
    {
        ctx.registry()?.create_record_for_legacy_ovs_tunnel(&record)?;
    }
    Ok(())
}
