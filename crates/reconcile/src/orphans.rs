//! Orphans: links, bridges, firewall rules and addresses that have netpipe's mark but no record. Each is checked
//! twice, the second time under the lock that `attach` holds, so that nothing is removed that an `attach` is just
//! creating.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use crate::object::PruneReport;
use netpipe_attach::stray_links;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::locks::TargetLock;
use netpipe_context::undo::first_failed_step_error;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_host::bridge::{bridge_record, linux_bridge};
use netpipe_host::tunnel;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{NetnsSide, NicMovedIntoTarget, PhysicalNicStep, Step};
use netpipe_registry::host_address::HostAddress;
use netpipe_registry::link_ends::{OLD_NAME_SEPARATOR, OriginalNicState, parse_original_nic_name};
use netpipe_registry::nic_link::{auto_vlan_owner_mark, host_shim_owner_mark};
use netpipe_registry::record::{
    AttachmentId, AttachmentRecord, auto_bridge_owner_mark, format_owner_mark,
    mark_may_be_truncated,
};
use netpipe_registry::tunnel::parse_name_from_mark;
use netpipe_spec::{IfName, LinkKind, StoreId, Target, escape_and_truncate};
use netpipe_sys::firewall;
use netpipe_sys::link::{self, Link};
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::other_netns;

/// The links that the current records claim.
pub struct RecordedLinks {
    names: HashSet<IfName>,
    /// The marks of attachments whose record cannot be read.
    marks: HashSet<String>,
}

impl RecordedLinks {
    pub fn read(ctx: &Context, store: StoreId) -> Result<Self> {
        let found = ctx.registry()?.attachments()?;
        // A NIC is identified by its mark alone, because the host chose its name. So is a link that an engine is
        // about to move, and the host's own link into a tenant.
        let nics = found.records.iter();
        let nics = nics.filter(|one| {
            one.kind == LinkKind::Phys || one.awaits_engine_move() || one.is_host_target()
        });
        let nics: Vec<String> = nics.map(AttachmentRecord::owner_mark).collect();
        let records = found.records.into_iter();
        let names = records.filter_map(|record| record.host_ifname);
        let owners = found.broken.into_iter().filter_map(|broken| broken.owner);
        Ok(Self {
            names: names.collect(),
            marks: owners
                .map(|owner| format_owner_mark(Some(store), &owner.to_string()))
                .chain(nics)
                .collect(),
        })
    }

    pub fn contains(&self, name: &IfName, alias: &str) -> bool {
        // If a NIC's record cannot be read, only the beginning of its mark is known.
        let (mark, _) = alias.rsplit_once(OLD_NAME_SEPARATOR).unwrap_or((alias, ""));
        self.names.contains(name) || self.marks.contains(alias) || self.marks.contains(mark)
    }
}

/// Sorts children before their parents, because a bridge or VLAN that is in use is not deleted. Bridges come last,
/// and newer links first, because a link on a VLAN is newer than the VLAN.
fn sort_children_first(mut links: Vec<Link>) -> Vec<Link> {
    links.sort_by_key(|link| (link.is_bridge(), Reverse(link.index)));
    links
}

/// Removes links with netpipe's mark and without a record, and unused bridges.
pub fn remove_orphan_links(ctx: &Context, force: bool, pruned: &mut PruneReport) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let links = sort_children_first(links::list(&mut netlink)?);
    let store = ctx.store_id()?;
    let known = RecordedLinks::read(ctx, store)?;
    // Leave the links of other hosts in this namespace, and of other stores on this host, to their own `gc`.
    let own = format_owner_mark(Some(store), &format!("{}/", ctx.host));
    let auto = auto_bridge_owner_mark(Some(store));
    let vlan = auto_vlan_owner_mark(Some(store));
    let shim = host_shim_owner_mark(Some(store), &ctx.host);
    for found in &links {
        ctx.interrupt.fail_if_interrupted()?;
        // A killed command may have created one of these without marking it.
        let newborn = found.is_bridge() && found.is_unmarked_in_creation_group(Some(&auto));
        let alias = found.alias.as_ref().or(newborn.then_some(&auto));
        let (Some(alias), Ok(name)) = (alias, found.name.parse::<IfName>()) else {
            continue;
        };
        let link = OrphanCandidate::new(ctx, &name, alias);
        let owner = alias
            .strip_prefix(&own)
            .filter(|_| !known.contains(&name, alias));
        let removed = match (owner, parse_original_nic_name(alias)) {
            _ if *alias == auto => link.delete_unused_bridge(&mut netlink),
            _ if *alias == vlan => link.delete_unused_vlan(&mut netlink),
            _ if *alias == shim => link.delete_unused_shim(&mut netlink),
            (Some(owner), Some(home)) => {
                let what = format!("interface {home}: returned to the host, it has no record");
                pruned.add_outcome(what, link.restore_nic(&mut netlink, owner, found, home));
                continue;
            }
            (Some(owner), None) if parse_name_from_mark(owner).is_none() => {
                let master = links.iter().find(|link| Some(link.index) == found.master);
                let stays = stray_links::is_cross_netns_veth(found) && !force;
                link.delete_port(&mut netlink, owner, master, stays)
            }
            _ => continue,
        };
        pruned.add_outcome(format!("link {name}: removed, it has no record"), removed);
    }
    Ok(())
}

/// The target in `owner`, which is the `TARGET/IFNAME` of a link's mark. A target may be a path.
fn parse_target_from_mark(name: &IfName, mark: &str, owner: &str) -> Result<Target> {
    let parts = owner
        .rsplit_once('/')
        .filter(|_| !mark_may_be_truncated(mark));
    let target = parts.and_then(|(target, _)| target.parse().ok());
    target.ok_or_else(|| {
        Error::failed(format!(
            "link `{name}` has no record, and its mark `{}` does not name its owner",
            escape_and_truncate(mark)
        ))
        .with_hint(format!("if nothing needs it: ip link del {name}"))
    })
}

/// A link or a port of Open vSwitch that has netpipe's mark. The methods that remove it return whether it is gone.
pub struct OrphanCandidate<'a> {
    pub ctx: &'a Context,
    pub name: &'a IfName,
    pub mark: &'a str,
}

impl<'a> OrphanCandidate<'a> {
    pub fn new(ctx: &'a Context, name: &'a IfName, mark: &'a str) -> Self {
        Self { ctx, name, mark }
    }

    pub fn lock_target(&self, owner: &str) -> Result<TargetLock> {
        let target = parse_target_from_mark(self.name, self.mark, owner)?;
        self.ctx.lock_target(&target)
    }

    pub fn is_recorded(&self) -> Result<bool> {
        Ok(RecordedLinks::read(self.ctx, self.ctx.store_id()?)?.contains(self.name, self.mark))
    }

    /// Locks a bridge or VLAN unless an attachment on this machine uses it.
    pub fn lock_if_unused(&self) -> Result<Option<FileLock>> {
        let is_used = || self.ctx.registry()?.link_is_used_on_machine(self.name);
        lock_link_if_unused(self.ctx, self.name, is_used)
    }

    /// Deletes the host's end of an attachment that has no record, unless it `stays`.
    fn delete_port(
        &self,
        netlink: &mut NetlinkSocket,
        owner: &str,
        master: Option<&Link>,
        stays: bool,
    ) -> Result<bool> {
        let _target = self.lock_target(owner)?;
        let _bridge = self.lock_parent(master)?;
        if stays || self.is_recorded()? {
            return Ok(false);
        }
        self.delete(netlink)
    }

    /// Renames a NIC that has returned from a target and has no record. Its other properties are unknown.
    fn restore_nic(
        &self,
        netlink: &mut NetlinkSocket,
        owner: &str,
        found: &Link,
        name: IfName,
    ) -> Result<bool> {
        let _target = self.lock_target(
            owner
                .rsplit_once(OLD_NAME_SEPARATOR)
                .map_or(owner, |(it, _)| it),
        )?;
        let is_recorded = self.is_recorded()?;
        let Some(mac) = found.mac.filter(|_| !is_recorded) else {
            return Ok(false);
        };
        let nic = NicMovedIntoTarget {
            name,
            ifname: self.name.clone(),
            mark: self.mark.to_owned(),
            home: OriginalNicState {
                alias: String::new(),
                kind: found.kind.clone(),
                mac,
                mtu: found.mtu,
                up: found.up,
                addresses: Vec::new(),
                routes: Vec::new(),
                beside: Vec::new(),
                settings: Vec::new(),
                radio: None,
            },
        };
        for step in [
            PhysicalNicStep::GoHome(nic.clone()),
            PhysicalNicStep::Unmark(nic),
        ] {
            run_step_without_rollback(self.ctx, netlink, Step::Phys(Box::new(step)))?;
        }
        Ok(true)
    }

    fn delete_unused_bridge(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        let Some(_lock) = self.lock_if_unused()? else {
            return Ok(false);
        };
        let name = self.name.clone();
        let mac = None;
        let mark = self.mark.to_owned();
        let is_deleted =
            self.run_delete_step(netlink, &Step::DelUnusedBridge { name, mac, mark })?;
        bridge_record::delete_if_auto_bridge_gone(self.ctx, self.name).map(|()| is_deleted)
    }

    fn delete_unused_vlan(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        if is_any_parent_link_missing(self.ctx, netlink)? {
            return Ok(false);
        }
        let Some(_lock) = self.lock_if_unused()? else {
            return Ok(false);
        };
        let name = self.name.clone();
        let mark = self.mark.to_owned();
        let step = Step::Nic(NicSubinterfaceStep::DelUnusedVlan { name, mark });
        if !stray_links::find_all(self.ctx)?.is_empty() {
            return Ok(false);
        }
        self.run_delete_step(netlink, &step)
    }

    /// Deletes the host's shim to the containers on a NIC if no attachment needs it.
    fn delete_unused_shim(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        let Self { ctx, name, .. } = *self;
        let is_needed = || -> Result<bool> {
            let found = ctx.registry()?.attachments()?;
            let mut shims = found.records.iter().filter_map(|it| it.host_shim().ok()?);
            // A record that cannot be read may need it.
            Ok(!found.broken.is_empty() || shims.any(|shim| shim.name == *name))
        };
        if is_needed()? || !stray_links::find_all(ctx)?.is_empty() {
            return Ok(false);
        }
        let parent = match links::find(netlink, name)?.and_then(|link| link.peer) {
            Some(parent) => link::get_by_index(netlink, parent)
                .or_fail_with(|| format!("cannot look up the link `{name}`"))?,
            None => None,
        };
        let _lock = self.lock_parent(parent.as_ref())?;
        if is_needed()? {
            return Ok(false);
        }
        self.delete(netlink)
    }

    fn lock_parent(&self, parent: Option<&Link>) -> Result<Option<FileLock>> {
        let name = parent.and_then(|parent| parent.name.parse().ok());
        name.map(|name| self.ctx.lock_bridge(&name)).transpose()
    }

    /// Deletes the link if it still has the mark.
    fn delete(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        let step = Step::DelLink {
            side: NetnsSide::Host,
            name: self.name.clone(),
            mac: None,
            mark: Some(self.mark.to_owned()),
        };
        self.run_delete_step(netlink, &step)
    }

    fn run_delete_step(&self, netlink: &mut NetlinkSocket, step: &Step) -> Result<bool> {
        let deletes =
            Executor::new(netlink, None, &self.ctx.interrupt).run_step_without_undo(step)?;
        // Another process may have deleted it first.
        Ok(deletes || links::find(netlink, self.name)?.is_none())
    }
}

/// Locks a link if it is unused, checking both before and after taking the lock.
fn lock_link_if_unused(
    ctx: &Context,
    name: &IfName,
    mut is_used: impl FnMut() -> Result<bool>,
) -> Result<Option<FileLock>> {
    if is_used()? {
        return Ok(None);
    }
    let lock = ctx.lock_bridge(name)?;
    Ok((!is_used()?).then_some(lock))
}

/// Whether an attachment's NIC or VLAN is missing under its recorded name. A VLAN that looks unused may then be
/// that link, renamed.
fn is_any_parent_link_missing(ctx: &Context, netlink: &mut NetlinkSocket) -> Result<bool> {
    let found = ctx.registry()?.attachments()?;
    let links = links::list(netlink)?;
    let is_there = |name: &IfName| links.iter().any(|link| link.name == name.as_str());
    let on_nics = found.records.iter().filter(|record| record.nic.is_some());
    let missing = on_nics
        .map(AttachmentRecord::parent_link)
        .any(|name| !is_there(name));
    Ok(missing || !found.broken.is_empty())
}

pub fn run_step_without_rollback(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    step: Step,
) -> Result<()> {
    first_failed_step_error(
        Executor::new(netlink, None, &ctx.interrupt).run_steps_best_effort(&[step]),
    )
}

fn warn_orphan_kept_while_in_use(ctx: &Context, label: &str) {
    ctx.warn(format!(
        "{label} has no record, and stays because it is in use: `netpipe check --repair` records it"
    ));
}

/// Whether containers are on a link of the host, or on its bridge.
fn is_link_used_by_containers(ctx: &Context, name: &str) -> Result<bool> {
    let all = links::list(&mut ctx.open_host_netlink()?)?;
    let Some(own) = all.iter().find(|link| link.name == name) else {
        return Ok(false);
    };
    let mut beside = all.iter().filter(|link| link.master == own.master);
    let has_neighbour = own.master.is_some() && beside.any(stray_links::is_cross_netns_veth);
    Ok(has_neighbour || !other_netns::find_upper_links(own.index)?.is_empty())
}

/// Removes tunnels with netpipe's mark and without a record.
pub fn remove_orphan_tunnels(ctx: &Context, force: bool, pruned: &mut PruneReport) -> Result<()> {
    for name in tunnel::list_unrecorded(ctx)? {
        ctx.interrupt.fail_if_interrupted()?;
        if !force && is_link_used_by_containers(ctx, &name)? {
            warn_orphan_kept_while_in_use(ctx, &format!("tunnel {}", escape_and_truncate(&name)));
            continue;
        }
        let removed = name
            .parse()
            .and_then(|name| tunnel::delete_own_unrecorded_tunnel(ctx, &name));
        pruned.add_outcome(format!("link {name}: removed, it has no record"), removed);
    }
    Ok(())
}

/// Removes firewall rules of bridges that no attachment uses.
pub fn remove_orphan_firewall_rules(ctx: &Context, pruned: &mut PruneReport) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let rules = firewall::list_own_bridge_accept_rules(None)?;
    let bridges: BTreeSet<_> = rules.into_iter().map(|rule| rule.bridge).collect();
    for bridge in bridges {
        ctx.interrupt.fail_if_interrupted()?;
        let removed = remove_accept_rules_of_unused_bridge(ctx, &mut netlink, bridge.as_str());
        for _ in 0..*removed.as_ref().unwrap_or(&0) {
            pruned.done.push(format!("rule for {bridge}: removed"));
        }
        pruned.errors.extend(removed.err());
    }
    Ok(())
}

/// Removes the rules of a bridge that no attachment uses, and returns their number.
fn remove_accept_rules_of_unused_bridge(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &str,
) -> Result<usize> {
    let name: IfName = bridge.parse()?;
    let Some(_lock) =
        lock_link_if_unused(ctx, &name, || bridge_has_attachments(ctx, netlink, &name))?
    else {
        return Ok(0);
    };
    let rules = firewall::list_own_bridge_accept_rules(Some(bridge))?;
    let count = rules.len();
    run_step_without_rollback(ctx, netlink, Step::DelRules(rules)).map(|()| count)
}

/// Whether an attachment needs the bridge's rules. Their mark names no store, so the bridge's ports show whether
/// another store needs them.
fn bridge_has_attachments(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Result<bool> {
    Ok(ctx.registry()?.link_is_used_on_machine(name)?
        || linux_bridge::has_attachment_ports(netlink, name.as_str())?)
}

/// Frees addresses of this host whose attachment has no record. Those of attachments whose
/// record is unreadable stay, and so do those of links that are in use.
pub fn free_orphan_addresses(ctx: &Context, pruned: &mut PruneReport) -> Result<()> {
    let registry = ctx.registry()?;
    let broken = registry.attachments()?.broken.into_iter();
    let mut kept: HashSet<AttachmentId> = broken.filter_map(|one| one.owner).collect();
    for stray in stray_links::find_all(ctx)? {
        warn_orphan_kept_while_in_use(ctx, &stray.display_name());
        kept.extend(stray.owner);
    }
    for taken in registry.used_address_results(None)? {
        ctx.interrupt.fail_if_interrupted()?;
        let (network, ip, held) = match taken {
            Ok(taken) => taken,
            Err(error) => {
                pruned.errors.push(error);
                continue;
            }
        };
        if let Some(holder) = held.holder.clone().filter(|link| link.host == ctx.host) {
            let what = format!("address {ip} of {}: freed, no record has it", holder.name);
            pruned.add_outcome(
                what,
                registry.find_or_free_stale_address(&HostAddress { holder, ip }, true),
            );
        }
        let judged = |owner: &AttachmentId| owner.host == ctx.host && !kept.contains(owner);
        let Some(owner) = held.owner.filter(judged) else {
            continue;
        };
        let freed = ctx
            .lock_target(&owner.target)
            .and_then(|_lock| registry.free_orphan_address(&network, ip, &owner));
        pruned.add_outcome(
            format!("address {ip} of {network}: freed, its attachment no longer exists"),
            freed,
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::parse_target_from_mark;

    #[test]
    fn a_mark_tells_its_target() {
        let name = "np0123456789ab".parse().unwrap();
        for target in ["web", "netns:blue", "/proc/1/ns/net"] {
            let found = parse_target_from_mark(&name, "short", &format!("{target}/eth1")).unwrap();
            assert_eq!(found.to_string(), target);
        }
        assert!(parse_target_from_mark(&name, "short", "eth1").is_err());
        assert!(parse_target_from_mark(&name, &"x".repeat(255), "web/eth1").is_err());
    }
}
