//! Removes orphans: links, bridges, firewall rules and addresses that have netpipe's owner mark but
//! no record. The owner mark is a text in the kernel, such as a link's alias, by which netpipe
//! recognises its objects. The records are checked again under the lock that `attach` holds, so
//! that nothing is removed while an `attach` is creating it.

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

/// The host links that the current attachment records own.
pub struct RecordedLinks {
    names: HashSet<IfName>,
    /// The owner marks of links that are identified by mark, and of attachments whose record cannot
    /// be read.
    marks: HashSet<String>,
}

impl RecordedLinks {
    pub fn read(ctx: &Context, store: StoreId) -> Result<Self> {
        let attachments = ctx.registry()?.attachments()?;

        // Three kinds of link are identified by their owner mark alone: a NIC, whose name the host
        // chose; a link that an engine is about to move; and the host's own link into a tenant.
        let link_marks: Vec<String> = attachments
            .records
            .iter()
            .filter(|record| {
                record.kind == LinkKind::Phys
                    || record.awaits_engine_move()
                    || record.is_host_target()
            })
            .map(AttachmentRecord::owner_mark)
            .collect();
        let names = attachments
            .records
            .into_iter()
            .filter_map(|record| record.host_ifname);
        let owners = attachments
            .unreadable
            .into_iter()
            .filter_map(|broken| broken.owner);

        Ok(Self {
            names: names.collect(),
            marks: owners
                .map(|owner| format_owner_mark(Some(store), &owner.to_string()))
                .chain(link_marks)
                .collect(),
        })
    }

    /// Returns whether a record owns the link that has this name and alias.
    pub fn contains(&self, name: &IfName, alias: &str) -> bool {
        // Also try the alias without its suffix, the NIC's original name: that name is unknown if
        // the NIC's record cannot be read.
        let (mark, _) = alias.rsplit_once(OLD_NAME_SEPARATOR).unwrap_or((alias, ""));
        self.names.contains(name) || self.marks.contains(alias) || self.marks.contains(mark)
    }
}

/// Sorts children before their parents, because a bridge or VLAN that is in use is not deleted.
/// Bridges come last. Otherwise newer links come first, because a link on a VLAN is newer than the
/// VLAN.
fn sort_children_first(mut links: Vec<Link>) -> Vec<Link> {
    links.sort_by_key(|link| (link.is_bridge(), Reverse(link.index)));
    links
}

/// Removes the links that have netpipe's owner mark but no record, and unused automatic bridges,
/// VLANs and shims. Without `force`, keeps a veth whose other end is in another namespace.
pub fn remove_orphan_links(ctx: &Context, force: bool, report: &mut PruneReport) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let links = sort_children_first(links::list(&mut netlink)?);
    let store = ctx.store_id()?;
    let recorded_links = RecordedLinks::read(ctx, store)?;

    // Match only this host's and this store's marks. Links of other hosts in this namespace, and of
    // other stores on this host, are left to their own `gc`.
    let own_mark_prefix = format_owner_mark(Some(store), &format!("{}/", ctx.host));
    let auto_bridge_mark = auto_bridge_owner_mark(Some(store));
    let auto_vlan_mark = auto_vlan_owner_mark(Some(store));
    let shim_mark = host_shim_owner_mark(Some(store), &ctx.host);

    for host_link in &links {
        ctx.interrupt.fail_if_interrupted()?;
        // A killed command may have created an automatic bridge without marking it.
        let is_half_created = host_link.is_bridge()
            && host_link.is_unmarked_in_creation_group(Some(&auto_bridge_mark));
        let alias = host_link
            .alias
            .as_ref()
            .or(is_half_created.then_some(&auto_bridge_mark));
        let (Some(alias), Ok(name)) = (alias, host_link.name.parse::<IfName>()) else {
            continue;
        };

        let candidate = OrphanCandidate::new(ctx, &name, alias);
        let unrecorded_owner = match alias.strip_prefix(&own_mark_prefix) {
            Some(owner) if !recorded_links.contains(&name, alias) => Some(owner),
            _ => None,
        };
        // Act according to the kind of link that the owner mark names.
        let removed = if *alias == auto_bridge_mark {
            candidate.delete_unused_bridge(&mut netlink)
        } else if *alias == auto_vlan_mark {
            candidate.delete_unused_vlan(&mut netlink)
        } else if *alias == shim_mark {
            candidate.delete_unused_shim(&mut netlink)
        } else if let Some(owner) = unrecorded_owner
            && let Some(original_name) = parse_original_nic_name(alias)
        {
            // A NIC is not deleted, but gets its original name back.
            let description =
                format!("interface {original_name}: returned to the host, it has no record");
            let restored = candidate.restore_nic(&mut netlink, owner, host_link, original_name);
            report.add_outcome(description, restored);
            continue;
        } else if let Some(owner) = unrecorded_owner
            && parse_name_from_mark(owner).is_none()
        {
            let master = links
                .iter()
                .find(|link| Some(link.index) == host_link.master);
            let keep = stray_links::is_cross_netns_veth(host_link) && !force;
            candidate.delete_port(&mut netlink, owner, master, keep)
        } else {
            continue;
        };

        report.add_outcome(format!("link {name}: removed, it has no record"), removed);
    }
    Ok(())
}

/// Parses the target from `owner`, the `TARGET/IFNAME` part of a link's owner mark. The target may
/// itself be a path.
fn parse_target_from_mark(name: &IfName, mark: &str, owner: &str) -> Result<Target> {
    let target = if mark_may_be_truncated(mark) {
        None
    } else {
        owner
            .rsplit_once('/')
            .and_then(|(target, _)| target.parse().ok())
    };
    target.ok_or_else(|| {
        Error::failed(format!(
            "link `{name}` has no record, and its alias `{}` does not name its owner",
            escape_and_truncate(mark)
        ))
        .with_hint(format!("if nothing needs it: ip link del {name}"))
    })
}

/// A link or Open vSwitch port that has netpipe's owner mark. The methods that remove it return
/// whether it no longer exists.
pub struct OrphanCandidate<'a> {
    pub ctx: &'a Context,
    pub name: &'a IfName,
    pub mark: &'a str,
}

impl<'a> OrphanCandidate<'a> {
    pub fn new(ctx: &'a Context, name: &'a IfName, mark: &'a str) -> Self {
        Self { ctx, name, mark }
    }

    /// Locks the target that `owner`, the `TARGET/IFNAME` part of the owner mark, names.
    pub fn lock_target(&self, owner: &str) -> Result<TargetLock> {
        let target = parse_target_from_mark(self.name, self.mark, owner)?;
        self.ctx.lock_target(&target)
    }

    pub fn is_recorded(&self) -> Result<bool> {
        Ok(RecordedLinks::read(self.ctx, self.ctx.store_id()?)?.contains(self.name, self.mark))
    }

    /// Locks a bridge or VLAN link. Returns `None` if an attachment on this machine uses it.
    pub fn lock_if_unused(&self) -> Result<Option<FileLock>> {
        let is_used = || self.ctx.registry()?.link_is_used_on_machine(self.name);
        lock_link_if_unused(self.ctx, self.name, is_used)
    }

    /// Deletes the host-side link of an attachment that has no record, unless `keep` is set.
    fn delete_port(
        &self,
        netlink: &mut NetlinkSocket,
        owner: &str,
        master: Option<&Link>,
        keep: bool,
    ) -> Result<bool> {
        let _target_lock = self.lock_target(owner)?;
        let _bridge_lock = self.lock_parent(master)?;
        if keep || self.is_recorded()? {
            return Ok(false);
        }
        self.delete(netlink)
    }

    /// Restores the original name of a NIC that has returned from a target and has no record. Its
    /// other original properties are unknown.
    fn restore_nic(
        &self,
        netlink: &mut NetlinkSocket,
        owner: &str,
        link: &Link,
        name: IfName,
    ) -> Result<bool> {
        let _target_lock = self.lock_target(
            owner
                .rsplit_once(OLD_NAME_SEPARATOR)
                .map_or(owner, |(owner, _)| owner),
        )?;
        if self.is_recorded()? {
            return Ok(false);
        }
        let Some(mac) = link.mac else {
            return Ok(false);
        };

        let nic = NicMovedIntoTarget {
            name,
            ifname: self.name.clone(),
            mark: self.mark.to_owned(),
            original_state: OriginalNicState {
                alias: String::new(),
                kind: link.kind.clone(),
                mac,
                mtu: link.mtu,
                up: link.up,
                addresses: Vec::new(),
                routes: Vec::new(),
                tied_routes: Vec::new(),
                settings: Vec::new(),
                radio: None,
            },
        };

        for step in [
            PhysicalNicStep::ReturnToHost(nic.clone()),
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

        let step = Step::DelUnusedBridge {
            name: self.name.clone(),
            mac: None,
            mark: self.mark.to_owned(),
        };
        let is_deleted = self.run_delete_step(netlink, &step)?;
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

    /// Deletes the shim, the link through which the host reaches the containers on a NIC, if no
    /// attachment needs it.
    fn delete_unused_shim(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        let Self { ctx, name, .. } = *self;
        let is_needed = || -> Result<bool> {
            let attachments = ctx.registry()?.attachments()?;
            let mut shims = attachments
                .records
                .iter()
                .filter_map(|record| record.host_shim().ok()?);
            // An attachment whose record cannot be read may need the shim too.
            Ok(!attachments.unreadable.is_empty() || shims.any(|shim| shim.name == *name))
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

    /// Deletes the link if it still has the owner mark.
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
        let was_deleted =
            Executor::new(netlink, None, &self.ctx.interrupt).run_step_without_undo(step)?;
        // Another process may have deleted the link first.
        Ok(was_deleted || links::find(netlink, self.name)?.is_none())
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

/// Returns whether any attachment's parent NIC or VLAN is missing under its recorded name, or any
/// record is unreadable. A VLAN link that looks unused may then be that parent, renamed.
fn is_any_parent_link_missing(ctx: &Context, netlink: &mut NetlinkSocket) -> Result<bool> {
    let attachments = ctx.registry()?.attachments()?;
    let links = links::list(netlink)?;
    let exists = |name: &IfName| links.iter().any(|link| link.name == name.as_str());

    let is_any_missing = attachments
        .records
        .iter()
        .filter(|record| record.nic.is_some())
        .map(AttachmentRecord::parent_link)
        .any(|name| !exists(name));
    Ok(is_any_missing || !attachments.unreadable.is_empty())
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

/// Returns whether containers are attached to a host link, or to the bridge of which it is a port.
fn is_link_used_by_containers(ctx: &Context, name: &str) -> Result<bool> {
    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let Some(host_link) = host_links.iter().find(|link| link.name == name) else {
        return Ok(false);
    };

    let mut sibling_ports = host_links
        .iter()
        .filter(|link| link.master == host_link.master);
    let has_container_sibling =
        host_link.master.is_some() && sibling_ports.any(stray_links::is_cross_netns_veth);
    Ok(has_container_sibling || !other_netns::find_upper_links(host_link.index)?.is_empty())
}

/// Removes the tunnels that have netpipe's owner mark but no record.
pub fn remove_orphan_tunnels(ctx: &Context, force: bool, report: &mut PruneReport) -> Result<()> {
    for name in tunnel::list_unrecorded(ctx)? {
        ctx.interrupt.fail_if_interrupted()?;
        if !force && is_link_used_by_containers(ctx, &name)? {
            warn_orphan_kept_while_in_use(ctx, &format!("tunnel {}", escape_and_truncate(&name)));
            continue;
        }

        let removed = name
            .parse()
            .and_then(|name| tunnel::delete_own_unrecorded_tunnel(ctx, &name));
        report.add_outcome(format!("link {name}: removed, it has no record"), removed);
    }
    Ok(())
}

/// Removes firewall rules of bridges that no attachment uses.
pub fn remove_orphan_firewall_rules(ctx: &Context, report: &mut PruneReport) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let rules = firewall::list_own_bridge_accept_rules(None)?;
    let bridges: BTreeSet<_> = rules.into_iter().map(|rule| rule.bridge).collect();

    for bridge in bridges {
        ctx.interrupt.fail_if_interrupted()?;
        match remove_accept_rules_of_unused_bridge(ctx, &mut netlink, bridge.as_str()) {
            Ok(count) => {
                for _ in 0..count {
                    report.actions.push(format!("rule for {bridge}: removed"));
                }
            }
            Err(error) => report.errors.push(error),
        }
    }
    Ok(())
}

/// Removes the firewall rules of a bridge that no attachment uses, and returns how many were
/// removed.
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

/// Returns whether an attachment needs the bridge's firewall rules. The rules' mark names no store,
/// so the bridge's ports are checked for attachments of other stores.
fn bridge_has_attachments(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
) -> Result<bool> {
    Ok(ctx.registry()?.link_is_used_on_machine(name)?
        || linux_bridge::has_attachment_ports(netlink, name.as_str())?)
}

/// Frees this host's addresses whose attachment has no record. Keeps the addresses of attachments
/// whose record is unreadable, and of unrecorded links that are in use.
pub fn free_orphan_addresses(ctx: &Context, report: &mut PruneReport) -> Result<()> {
    let registry = ctx.registry()?;
    let broken = registry.attachments()?.unreadable.into_iter();
    let mut kept_owners: HashSet<AttachmentId> = broken.filter_map(|record| record.owner).collect();
    for stray in stray_links::find_all(ctx)? {
        warn_orphan_kept_while_in_use(ctx, &stray.display_name());
        if let Some(owner) = stray.owner {
            kept_owners.insert(owner);
        }
    }

    for result in registry.used_address_results(None)? {
        ctx.interrupt.fail_if_interrupted()?;
        let (network, ip, address_record) = match result {
            Ok(entry) => entry,
            Err(error) => {
                report.errors.push(error);
                continue;
            }
        };

        // Free an address of one of this host's own links, if no record has it any more.
        if let Some(link_id) = address_record
            .host_link
            .clone()
            .filter(|link| link.host == ctx.host)
        {
            let description = format!("address {ip} of {}: freed, no record has it", link_id.name);
            report.add_outcome(
                description,
                registry.find_or_free_stale_address(&HostAddress { owner: link_id, ip }, true),
            );
        }

        // Free the address of a local attachment, if the attachment has no record.
        let may_free =
            |owner: &AttachmentId| owner.host == ctx.host && !kept_owners.contains(owner);
        let Some(owner) = address_record.owner.filter(may_free) else {
            continue;
        };
        let freed = ctx
            .lock_target(&owner.target)
            .and_then(|_lock| registry.free_orphan_address(&network, ip, &owner));
        report.add_outcome(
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
            let parsed = parse_target_from_mark(&name, "short", &format!("{target}/eth1")).unwrap();
            assert_eq!(parsed.to_string(), target);
        }
        assert!(parse_target_from_mark(&name, "short", "eth1").is_err());
        assert!(parse_target_from_mark(&name, &"x".repeat(255), "web/eth1").is_err());
    }
}
