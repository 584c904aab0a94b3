//! The part of `netpipe gc` that removes *orphans*: objects that netpipe has created, but that no
//! record accounts for. This file handles links and bridges, and the submodules handle tunnels,
//! firewall rules and addresses.
//!
//! A link's owner mark tells what it is. An attachment's is `netpipe:STORE/HOST/TARGET/IFNAME`, and
//! `owner` in this file is the `TARGET/IFNAME` part. A NIC that was moved into a target has ` was
//! NAME` appended, and gets that name back instead of being deleted. An *automatic* bridge or VLAN,
//! created because an attachment needed it, is deleted once it is unused, as is a shim.
//!
//! A missing record does not prove that a link is garbage. A `netpipe attach` may be creating it at
//! this moment, so the records are checked again under the lock that `attach` holds. Or the record
//! may be lost while the container still runs. Such a *stray* link, whose other end is in a live
//! namespace, is kept unless the user passes `--force`. Start at `remove_orphan_links`.

mod addresses;
mod firewall_rules;
mod tunnels;

use std::cmp::Reverse;
use std::collections::HashSet;

use crate::object::PruneReport;
use netpipe_attach::stray_links;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::locks::TargetLock;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_host::bridge::bridge_record;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{NetnsSide, NicMovedIntoTarget, PhysicalNicStep, Step};
use netpipe_registry::link_ends::{OLD_NAME_SEPARATOR, OriginalNicState, parse_original_nic_name};
use netpipe_registry::nic_link::{auto_vlan_owner_mark, host_shim_owner_mark};
use netpipe_registry::record::{
    AttachmentRecord, auto_bridge_owner_mark, format_owner_mark, mark_may_be_truncated,
};
use netpipe_registry::tunnel::parse_tunnel_name_from_owner_mark;
use netpipe_spec::{IfName, LinkKind, StoreId, Target, escape_and_truncate};
use netpipe_sys::link::{self, Link};
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;

pub use addresses::free_orphan_addresses;
pub use firewall_rules::remove_orphan_firewall_rules;
pub use tunnels::remove_orphan_tunnels;

/// Removes the links that have netpipe's owner mark but no record, and unused automatic bridges,
/// VLANs and shims. Without `force`, keeps a veth whose other end is in another namespace.
pub fn remove_orphan_links(ctx: &Context, force: bool, report: &mut PruneReport) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let host_links = sort_children_first(links::list(&mut netlink)?);
    let classifier = LinkClassifier::read(ctx)?;

    for host_link in &host_links {
        ctx.interrupt.fail_if_interrupted()?;
        let Some(mark) = classifier.owner_mark_of(host_link) else {
            continue;
        };
        let Ok(name) = host_link.name.parse::<IfName>() else {
            continue;
        };
        let Some(kind) = classifier.classify(&name, mark) else {
            continue;
        };

        let description = kind.describe_removal(&name);
        let candidate = OrphanCandidate::new(ctx, &name, mark);
        let outcome = match kind {
            CandidateKind::AutoBridge => candidate.delete_unused_bridge(&mut netlink),
            CandidateKind::AutoVlan => candidate.delete_unused_vlan(&mut netlink),
            CandidateKind::Shim => candidate.delete_unused_shim(&mut netlink),
            CandidateKind::ReturnedNic { owner, original_name } => {
                candidate.restore_original_nic_name(&mut netlink, owner, host_link, original_name)
            }
            CandidateKind::AttachmentPort { owner } => {
                let master = find_master(&host_links, host_link);
                candidate.delete_port(&mut netlink, owner, host_link, master, force)
            }
        };
        report.record_prune_action_or_error(description, outcome);
    }
    Ok(())
}

/// Sorts children before their parents, because a bridge or VLAN that is in use is not deleted.
///
/// Bridges come last. Otherwise newer links come first, because a link on a VLAN is newer than the
/// VLAN.
fn sort_children_first(mut links: Vec<Link>) -> Vec<Link> {
    links.sort_by_key(|link| (link.is_bridge(), Reverse(link.index)));
    links
}

fn find_master<'a>(host_links: &'a [Link], port: &Link) -> Option<&'a Link> {
    let master_index = port.master?;
    host_links.iter().find(|link| link.index == master_index)
}

enum CandidateKind<'a> {
    AutoBridge,
    AutoVlan,
    Shim,
    /// A NIC without a record that has returned from a target. It is not deleted, but gets its
    /// original name back.
    ReturnedNic {
        owner: &'a str,
        original_name: IfName,
    },
    /// The host-side link of an attachment that has no record.
    AttachmentPort {
        owner: &'a str,
    },
}

impl CandidateKind<'_> {
    fn describe_removal(&self, name: &IfName) -> String {
        match self {
            Self::ReturnedNic { original_name, .. } => {
                format!("interface {original_name}: returned to the host, it has no record")
            }
            _ => format!("link {name}: removed, it has no record"),
        }
    }
}

/// Tells from a link's owner mark whether the link may be an orphan.
///
/// It matches only this store's marks. Links of other stores, and other hosts' attachments and
/// shims, are left to their own `gc`. The marks of automatic bridges and VLANs name no host, so
/// they match whichever host of this store created the link.
struct LinkClassifier {
    recorded_links: RecordedLinks,
    /// `netpipe:STORE/HOST/`, with which the marks of this host's attachments and tunnels start.
    host_mark_prefix: String,
    auto_bridge_mark: String,
    auto_vlan_mark: String,
    shim_mark: String,
}

impl LinkClassifier {
    fn read(ctx: &Context) -> Result<Self> {
        let store = ctx.store_id()?;
        Ok(Self {
            recorded_links: RecordedLinks::read(ctx, store)?,
            host_mark_prefix: format_owner_mark(Some(store), &format!("{}/", ctx.host)),
            auto_bridge_mark: auto_bridge_owner_mark(Some(store)),
            auto_vlan_mark: auto_vlan_owner_mark(Some(store)),
            shim_mark: host_shim_owner_mark(Some(store), &ctx.host),
        })
    }

    /// Returns the link's alias. If a killed command has created an automatic bridge without
    /// marking it, returns the mark that the bridge should have.
    fn owner_mark_of<'a>(&'a self, link: &'a Link) -> Option<&'a str> {
        if let Some(alias) = &link.alias {
            return Some(alias.as_str());
        }
        let bridge_mark = self.auto_bridge_mark.as_str();
        let is_half_created =
            link.is_bridge() && link.is_own_link_still_lacking_alias(Some(bridge_mark));
        is_half_created.then_some(bridge_mark)
    }

    /// Returns the kind of the link that has this name and mark, or `None` to leave the link alone.
    fn classify<'a>(&self, name: &IfName, mark: &'a str) -> Option<CandidateKind<'a>> {
        if mark == self.auto_bridge_mark {
            return Some(CandidateKind::AutoBridge);
        }
        if mark == self.auto_vlan_mark {
            return Some(CandidateKind::AutoVlan);
        }
        if mark == self.shim_mark {
            return Some(CandidateKind::Shim);
        }

        // Any other link of this host and store has an attachment's or a tunnel's mark.
        let owner = mark.strip_prefix(self.host_mark_prefix.as_str())?;
        if self.recorded_links.contains(name, mark) {
            return None;
        }
        if let Some(original_name) = parse_original_nic_name(mark) {
            return Some(CandidateKind::ReturnedNic { owner, original_name });
        }

        // Tunnels are left to `remove_orphan_tunnels`.
        let is_tunnel = parse_tunnel_name_from_owner_mark(owner).is_some();
        if is_tunnel {
            return None;
        }
        Some(CandidateKind::AttachmentPort { owner })
    }
}

/// The host links that the current attachment records own.
pub struct RecordedLinks {
    names: HashSet<IfName>,
    /// The owner marks of links that are identified by mark, and of attachments whose record cannot
    /// be read.
    marks: HashSet<String>,
}

impl RecordedLinks {
    /// Reads the links of this host's attachments from the store whose ID is `store`.
    pub fn read(ctx: &Context, store: StoreId) -> Result<Self> {
        let attachments = ctx.registry()?.attachments()?;
        let mut names = HashSet::new();
        let mut marks = HashSet::new();

        for record in attachments.records {
            // Three kinds of link are identified by their owner mark alone: a NIC, whose name the
            // host chose; a link that an engine is about to move; and the host's own link into a
            // tenant.
            if record.kind == LinkKind::Phys
                || record.awaits_engine_move()
                || record.is_host_target()
            {
                marks.insert(record.owner_mark());
            }
            if let Some(name) = record.host_ifname {
                names.insert(name);
            }
        }

        for unreadable in attachments.unreadable {
            if let Some(attachment_id) = unreadable.owner {
                marks.insert(format_owner_mark(Some(store), &attachment_id.to_string()));
            }
        }
        Ok(Self { names, marks })
    }

    /// Returns whether a record owns the link that has this name and owner mark.
    pub fn contains(&self, name: &IfName, mark: &str) -> bool {
        // Also try the mark without a NIC's original name, because that name is unknown if the
        // NIC's record cannot be read.
        self.names.contains(name)
            || self.marks.contains(mark)
            || self.marks.contains(strip_original_nic_name(mark))
    }
}

/// Returns `text` without the ` was NAME` that ends the owner mark of a moved NIC.
fn strip_original_nic_name(text: &str) -> &str {
    match text.rsplit_once(OLD_NAME_SEPARATOR) {
        Some((stripped, _original_name)) => stripped,
        None => text,
    }
}

/// Parses the target from `owner`, the `TARGET/IFNAME` part of a link's owner mark. The target may
/// itself be a path.
fn parse_target_from_mark(name: &IfName, mark: &str, owner: &str) -> Result<Target> {
    // An alias has a limited length, and a mark that was cut off could name the wrong target.
    let target = if mark_may_be_truncated(mark) {
        None
    } else {
        owner.rsplit_once('/').and_then(|(target, _)| target.parse().ok())
    };
    target.ok_or_else(|| {
        Error::failed(format!(
            "link `{name}` has no record, and its alias `{}` does not name its owner",
            escape_and_truncate(mark)
        ))
        .with_hint(format!("if nothing needs it: {}", command!("ip link del", name)))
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

    /// Reads the records again, and returns whether one of them owns the link.
    pub fn is_recorded(&self) -> Result<bool> {
        Ok(RecordedLinks::read(self.ctx, self.ctx.store_id()?)?.contains(self.name, self.mark))
    }

    /// Locks a bridge or VLAN link. Returns `None` if an attachment on this machine uses it.
    pub fn lock_if_unused(&self) -> Result<Option<FileLock>> {
        let is_used = || self.ctx.registry()?.link_is_used_on_machine(self.name);
        lock_link_if_unused(self.ctx, self.name, is_used)
    }

    /// Deletes `port`, the host-side link of an attachment that has no record. Without `force`,
    /// keeps a veth whose other end is in another namespace.
    fn delete_port(
        &self,
        netlink: &mut NetlinkSocket,
        owner: &str,
        port: &Link,
        master: Option<&Link>,
        force: bool,
    ) -> Result<bool> {
        // Locking fails if the mark names no target. That is reported even for a port that is kept.
        let _target_lock = self.lock_target(owner)?;
        let _bridge_lock = self.lock_parent_bridge_or_nic(master)?;

        // The other end is in a live namespace, so a container may be using the link.
        if stray_links::is_cross_netns_veth(port) && !force {
            return Ok(false);
        }
        // Check again under the lock, because a concurrent `attach` may have written the record.
        if self.is_recorded()? {
            return Ok(false);
        }
        self.delete(netlink)
    }

    /// Restores the original name of a NIC that has returned from a target and has no record. Its
    /// other original properties are unknown.
    fn restore_original_nic_name(
        &self,
        netlink: &mut NetlinkSocket,
        owner: &str,
        link: &Link,
        original_name: IfName,
    ) -> Result<bool> {
        let _target_lock = self.lock_target(strip_original_nic_name(owner))?;
        if self.is_recorded()? {
            return Ok(false);
        }
        let Some(mac) = link.mac else {
            return Ok(false);
        };

        // Take the NIC's present state as its original one, so that only its name and its mark
        // change.
        let nic = NicMovedIntoTarget {
            name: original_name,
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
                neighbours: Vec::new(),
                settings: Vec::new(),
                radio: None,
            },
        };

        for step in [PhysicalNicStep::ReturnToHost(nic.clone()), PhysicalNicStep::Unmark(nic)] {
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
        bridge_record::delete_if_auto_bridge_gone(self.ctx, self.name)?;
        Ok(is_deleted)
    }

    fn delete_unused_vlan(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        // The VLAN may only look unused, because it is an attachment's parent under another name.
        if is_any_parent_link_missing(self.ctx, netlink)? {
            return Ok(false);
        }
        let Some(_lock) = self.lock_if_unused()? else {
            return Ok(false);
        };

        // A stray link may sit on this VLAN, and has no record that would say so.
        if has_stray_links(self.ctx)? {
            return Ok(false);
        }

        let name = self.name.clone();
        let mark = self.mark.to_owned();
        let step = Step::Nic(NicSubinterfaceStep::DelUnusedVlan { name, mark });
        self.run_delete_step(netlink, &step)
    }

    fn delete_unused_shim(&self, netlink: &mut NetlinkSocket) -> Result<bool> {
        // A stray link may need the shim, and has no record that would say so.
        if is_shim_needed(self.ctx, self.name)? || has_stray_links(self.ctx)? {
            return Ok(false);
        }

        let parent = find_parent_link(netlink, self.name)?;
        let _lock = self.lock_parent_bridge_or_nic(parent.as_ref())?;
        // Check again under the lock, because a container may have been attached in the meantime.
        if is_shim_needed(self.ctx, self.name)? {
            return Ok(false);
        }
        self.delete(netlink)
    }

    /// Locks the bridge or NIC that the link sits on. Returns `None` if there is none, or if its
    /// name is not a valid `IfName`.
    fn lock_parent_bridge_or_nic(&self, parent: Option<&Link>) -> Result<Option<FileLock>> {
        let Some(parent) = parent else {
            return Ok(None);
        };
        let Ok(name) = parent.name.parse::<IfName>() else {
            return Ok(None);
        };
        self.ctx.lock_bridge(&name).map(Some)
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

    /// Runs a step that deletes the link, and returns whether the link is gone.
    fn run_delete_step(&self, netlink: &mut NetlinkSocket, step: &Step) -> Result<bool> {
        let was_deleted =
            Executor::new(netlink, None, &self.ctx.interrupt).run_step_without_undo(step)?;
        // Another process may have deleted the link first.
        Ok(was_deleted || links::find(netlink, self.name)?.is_none())
    }
}

fn has_stray_links(ctx: &Context) -> Result<bool> {
    Ok(!stray_links::find_all(ctx)?.is_empty())
}

/// Returns whether an attachment needs the shim `name`. One whose record cannot be read may need it
/// too.
fn is_shim_needed(ctx: &Context, name: &IfName) -> Result<bool> {
    let attachments = ctx.registry()?.attachments()?;
    if !attachments.unreadable.is_empty() {
        return Ok(true);
    }
    for record in &attachments.records {
        if let Ok(Some(shim)) = record.host_shim()
            && shim.name == *name
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the link on which the link `name` sits, or `None` if either does not exist.
fn find_parent_link(netlink: &mut NetlinkSocket, name: &IfName) -> Result<Option<Link>> {
    // For a link such as a macvlan, `peer` is the index of its parent.
    let Some(parent_index) = links::find(netlink, name)?.and_then(|link| link.peer) else {
        return Ok(None);
    };
    link::get_by_index(netlink, parent_index)
        .or_fail_with(|| format!("cannot look up the link `{name}`"))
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

/// Runs one step on the host. Nothing is undone if it fails.
pub fn run_step_without_rollback(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    step: Step,
) -> Result<()> {
    fail_with_first_step_error(
        Executor::new(netlink, None, &ctx.interrupt).run_steps_best_effort(&[step]),
    )
}

fn warn_orphan_kept_while_in_use(ctx: &Context, label: &str) {
    ctx.warn(format!(
        "{label} has no record, and stays because it is in use: `netpipe check --repair` records it"
    ));
}

#[cfg(test)]
mod tests {
    use super::parse_target_from_mark;

    #[test]
    fn parses_the_target_from_an_owner_mark() {
        let name = "np0123456789ab".parse().unwrap();
        for target in ["web", "netns:blue", "/proc/1/ns/net"] {
            let parsed = parse_target_from_mark(&name, "short", &format!("{target}/eth1")).unwrap();
            assert_eq!(parsed.to_string(), target);
        }
        assert!(parse_target_from_mark(&name, "short", "eth1").is_err());
        assert!(parse_target_from_mark(&name, &"x".repeat(255), "web/eth1").is_err());
    }
}
