//! Keeps the table inside a container, which applies its access lists and its tenant's exit to its other
//! interfaces, in sync with the records of the container's links.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;

use super::desired::{
    GUARD_TABLE, GuardedLink, HostLanAddresses, LABELS_MARK_CHAIN,
    build_filter_table_from_label_acls, build_in_container_filter_table,
};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, agent, links};
use netpipe_exec::access_lists::replace_or_delete_container_nft_table;
use netpipe_host::dns::bypass_guard;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::OutboundDestination;
use netpipe_spec::{AccessLists, NetworkSpec, TenantName};
use netpipe_sys::firewall::{NftFamily, NftReadScope, NftTable, NftTableSnapshot};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::Netns;

pub type GuardedAttachment<'a> = (&'a AttachmentRecord, Option<&'a NetworkSpec>);

#[derive(Debug, Default)]
pub struct GuardTableState(Option<NftTableSnapshot>);

impl GuardTableState {
    /// A table that cannot be read counts as missing: links without lists must work on a kernel
    /// without nftables, and the others fail when they write the table.
    pub fn read(netns: &Netns) -> Result<Self> {
        let read = || NftTableSnapshot::read(NftFamily::Inet, GUARD_TABLE, NftReadScope::Chains);
        Ok(Self(netns.run_inside(read)?.unwrap_or(None)))
    }

    /// Returns whether [`sync_container_filter_table`] would change the table of the attachment's container, which
    /// has the links `present`.
    pub fn container_filter_table_has_drift(
        &self,
        ctx: &Context,
        attachment: GuardedAttachment<'_>,
        present: &[Link],
    ) -> Result<bool> {
        let (record, _) = attachment;
        if !attachment_may_need_filter_rules(record) || record.netns_cookie == record.host_cookie {
            return Ok(false);
        }
        let Some(known) = self.read_filter_settings_if_table_needed(ctx, &[attachment])? else {
            return Ok(false);
        };

        let container = ContainerLinks { ctx, cookie: record.netns_cookie, present };
        let links = container.describe(&known, None)?;
        let Some(links) = links.filter(|links| !self.must_keep_label_only_filter_table(links))
        else {
            return Ok(false);
        };
        let desired = build_in_container_filter_table(&links, &list_public_host_subnets(ctx)?);
        Ok(!self.matches_desired_filter_table(desired.as_ref()))
    }

    /// Returns whether the table has the lists of labels whose link is gone.
    pub fn has_access_lists_from_labels(&self) -> bool {
        let is_marked = |table: &NftTableSnapshot| table.chains.contains_key(LABELS_MARK_CHAIN);
        self.0.as_ref().is_some_and(is_marked)
    }

    fn must_keep_label_only_filter_table(&self, links: &[GuardedLink]) -> bool {
        self.has_access_lists_from_labels() && !has_routed_link(links)
    }

    fn matches_desired_filter_table(&self, desired: Option<&NftTable>) -> bool {
        match (&self.0, desired) {
            (Some(actual), Some(desired)) => actual.diff_against_desired(desired).is_none(),
            (actual, desired) => actual.is_none() && desired.is_none(),
        }
    }

    /// Returns `None` if the table is to stay as it is: it is absent and the attachments have neither
    /// lists nor an exit, or a network has lost its record, and with it the default lists.
    fn read_filter_settings_if_table_needed<'a>(
        &self,
        ctx: &Context,
        attachments: &[GuardedAttachment<'a>],
    ) -> Result<Option<Vec<KnownAttachment<'a>>>> {
        let mut known = Vec::new();
        for &(record, network) in attachments {
            let Some(link) = read_filter_settings_of_attachment(ctx, record, network)? else {
                return Ok(None);
            };
            known.push(KnownAttachment { record, link, index_on_host: None });
        }

        let needs_table = known
            .iter()
            .any(|KnownAttachment { link, .. }| link.has_exit || !link.lists.is_empty());
        Ok((needs_table || self.0.is_some()).then_some(known))
    }
}

fn list_public_host_subnets(ctx: &Context) -> Result<Vec<IpNetwork>> {
    let addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
    Ok(HostLanAddresses::new(addresses.iter().map(|address| address.ip)).list_public_subnets())
}

/// A routed link gets the lists of its container's labels when it is attached.
fn has_routed_link(links: &[GuardedLink]) -> bool {
    links.iter().any(|link| link.is_routed)
}

struct KnownAttachment<'a> {
    record: &'a AttachmentRecord,
    link: GuardedLink,
    /// The index of a link that its engine has yet to move.
    index_on_host: Option<u32>,
}

/// Makes the table in `netns` follow `attachments`, and the other links of netpipe's in it. An
/// attachment's link may still be waiting for the engine to move it there.
pub fn sync_container_filter_table(
    ctx: &Context,
    attachments: &[GuardedAttachment<'_>],
    netns: &Netns,
) -> Result<()> {
    if !attachments.iter().any(|(record, _)| attachment_may_need_filter_rules(record)) {
        return Ok(());
    }
    write_or_delete_container_filter(ctx, attachments, None, &AccessLists::default(), netns)
}

/// Updates the table in `netns` after the removal of an attachment's link. `labels` are the lists of
/// the container's labels, which outlast its links.
pub fn sync_container_filter_after_detach(
    ctx: &Context,
    removed: &AttachmentRecord,
    labels: &AccessLists,
    netns: &Netns,
) -> Result<()> {
    if !attachment_may_need_filter_rules(removed) {
        return Ok(());
    }
    write_or_delete_container_filter(ctx, &[], Some(removed), labels, netns)
}

/// Updates the table in an attachment's target, if that is running and has the link.
pub fn sync_container_filter_if_running(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if attachment_may_need_filter_rules(record)
        && let TargetState::Here(target) = target_state::query_for_record(ctx, record)?
        && record.is_in_netns(ctx.boot_id()?, target.netns.cookie()?)
    {
        sync_container_filter_table(ctx, &[(record, None)], &target.netns)?;
    }
    Ok(())
}

/// Updates the tables and DNS in this host's `members` after a change of default lists or of an exit,
/// and calls `update_router`. The agents of other hosts update their own containers.
///
/// The router comes last, because its drift is how a repeated command notices a killed one.
pub fn sync_members_before_router(
    ctx: &Context,
    members: AttachmentFilter<'_>,
    update_router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let records = ctx.registry()?.find_attachments(&[members])?;
    let mut last_cookie = None;
    let mut first_error = None;
    for record in &records {
        sync_container_filter_or_warn(ctx, record);
        if record.tenant.is_some() && !record.detaching {
            // One container must not keep a rollback from the others, or from the router.
            let result = bypass_guard::sync_docker_dns_block_and_resolv_conf(ctx, record);
            first_error = first_error.or(result.err());
            last_cookie = Some(record.netns_cookie);
        }
    }

    update_router()?;
    // One request is enough: it names a single container, but the DNS server first catches up with
    // all records in the store.
    if let Some(cookie) = last_cookie {
        agent::make_dns_server_reload_container(&ctx.state_dir, cookie);
    }
    first_error.map_or(Ok(()), Err)
}

/// Updates those tables in a tenant's containers that depend on the host's subnets.
pub fn sync_filters_that_use_host_subnets(ctx: &Context, tenant: &TenantName) -> Result<()> {
    let registry = ctx.registry()?;
    let networks = BTreeMap::from_iter(registry.list_decodable_networks()?);
    for record in registry.find_attachments(&[AttachmentFilter::Tenant(tenant)])? {
        let network = record.network.as_ref().and_then(|name| networks.get(name));
        let list = read_filter_settings_of_attachment(ctx, &record, network)?
            .and_then(|link| link.lists.outbound);
        let mut entries = list.iter().flat_map(|list| &list.entries);
        if entries.any(|entry| entry.to == OutboundDestination::Internet) {
            sync_container_filter_or_warn(ctx, &record);
        }
    }
    Ok(())
}

/// One container must not keep a change from the others, or from the router.
fn sync_container_filter_or_warn(ctx: &Context, record: &AttachmentRecord) {
    if let Err(error) = sync_container_filter_if_running(ctx, record) {
        ctx.warn(format!(
            "the other interfaces of `{}` are guarded only after `netpipe check --repair`: {error}",
            record.owner.target
        ));
    }
}

/// Returns whether the table may have rules for the attachment. Any other link is filtered like one
/// that is not netpipe's.
pub fn attachment_may_need_filter_rules(record: &AttachmentRecord) -> bool {
    !record.is_host_target() && (record.tenant.is_some() || has_leases(record))
}

fn has_leases(record: &AttachmentRecord) -> bool {
    !record.leasing.requested_kinds.is_empty()
}

fn write_or_delete_container_filter(
    ctx: &Context,
    attachments: &[GuardedAttachment<'_>],
    removed: Option<&AttachmentRecord>,
    labels: &AccessLists,
    netns: &Netns,
) -> Result<()> {
    // A link is in the host's namespace until its engine moves it.
    if netns.is_current()? {
        return Ok(());
    }
    let state = GuardTableState::read(netns)?;
    let Some(mut known) = state.read_filter_settings_if_table_needed(ctx, attachments)? else {
        return Ok(());
    };

    // Look on the host first, so that a link is not missed while the engine moves it.
    for attachment in &mut known {
        attachment.index_on_host = find_ifindex_of_link_awaiting_move(ctx, attachment.record)?;
    }
    let netlink = netns.run_inside(NetlinkSocket::open)?;
    let mut netlink =
        netlink.or_fail_with(|| "cannot open a netlink socket inside the namespace".into())?;
    let container =
        ContainerLinks { ctx, cookie: netns.cookie()?, present: &links::list(&mut netlink)? };
    let Some(links) = container.describe(&known, removed)? else {
        return Ok(());
    };

    let host_subnets = list_public_host_subnets(ctx)?;
    let desired = if !labels.is_empty() && !has_routed_link(&links) {
        build_filter_table_from_label_acls(&links, labels, &host_subnets)
    } else if state.must_keep_label_only_filter_table(&links) {
        return Ok(());
    } else {
        build_in_container_filter_table(&links, &host_subnets)
    };
    if state.matches_desired_filter_table(desired.as_ref()) {
        return Ok(());
    }
    replace_or_delete_container_nft_table(netns, GUARD_TABLE, desired)
}

struct ContainerLinks<'a> {
    ctx: &'a Context,
    cookie: u64,
    present: &'a [Link],
}

impl ContainerLinks<'_> {
    /// Describes the `known` attachments, and all others in the namespace but `removed`. Returns
    /// `None` if the record of a network is lost.
    fn describe(
        &self,
        known: &[KnownAttachment<'_>],
        removed: Option<&AttachmentRecord>,
    ) -> Result<Option<Vec<GuardedLink>>> {
        let mut links = Vec::new();
        for attachment in
            known.iter().filter(|known| attachment_may_need_filter_rules(known.record))
        {
            // A moved link keeps its index if that is free (`__dev_change_net_namespace` in
            // net/core/dev.c).
            let is_free = |index: &u32| self.present.iter().all(|link| link.index != *index);
            let index = self.find_attachment_ifindex(attachment.record);
            let index = index.or(attachment.index_on_host.filter(is_free));
            links.push(GuardedLink { index, ..attachment.link.clone() });
        }

        let excluded = Vec::from_iter(known.iter().map(|known| known.record).chain(removed));
        for record in self.find_other_attachments_in_netns(&excluded)? {
            let Some(link) = read_filter_settings_of_attachment(self.ctx, &record, None)? else {
                return Ok(None);
            };
            let index = self.find_attachment_ifindex(&record);
            links.push(GuardedLink { index, ..link });
        }
        links.sort_by_key(|link| link.index);
        Ok(Some(links))
    }

    /// Finds an attachment's link under any name. Its owner mark lags behind a renamed record, so
    /// the MAC counts too, once the link is known to be in this container.
    fn find_attachment_ifindex(&self, record: &AttachmentRecord) -> Option<u32> {
        let mark = Some(record.owner_mark());
        let mut link = self.present.iter().find(|link| link.alias == mark);
        if link.is_none() {
            let mut same_mac = self.present.iter().filter(|link| link.mac == Some(record.mac));
            link = if record.awaits_engine_move() {
                same_mac.find(|link| self.is_peer_of_host_end(link, record))
            } else {
                same_mac.max_by_key(|link| link.alias.is_some())
            };
        }
        Some(link?.index)
    }

    /// A bridge's veth pair has its owner mark only on the host's end.
    fn is_peer_of_host_end(&self, link: &Link, record: &AttachmentRecord) -> bool {
        let Some(name) = &record.host_ifname else {
            return false;
        };
        let host_end =
            self.ctx.open_host_netlink().and_then(|mut host| links::find(&mut host, name));
        matches!(host_end, Ok(Some(end)) if link.peer == Some(end.index) && end.peer == Some(link.index))
    }

    /// Returns the namespace's attachments but `excluded`, also those whose link is missing. They
    /// may belong to other targets that share the namespace.
    fn find_other_attachments_in_netns(
        &self,
        excluded: &[&AttachmentRecord],
    ) -> Result<Vec<AttachmentRecord>> {
        let described = Vec::from_iter(
            excluded.iter().filter_map(|record| self.find_attachment_ifindex(record)),
        );
        let others = self.present.iter().filter(|link| !described.contains(&link.index));
        let macs = others.filter_map(|link| link.mac).filter(|mac| mac.0 != [0; 6]);
        let mut filters = Vec::from_iter(macs.map(AttachmentFilter::Mac));

        // A container with a single link is spared the search through all of the host's records.
        let registry = self.ctx.registry()?;
        let boot_id = self.ctx.boot_id()?;
        let mut records = match excluded.first() {
            Some(record) if filters.is_empty() => {
                registry.attachments_of_target(&record.owner.target)?
            }
            _ => {
                filters.push(AttachmentFilter::Netns(boot_id, self.cookie));
                registry.find_attachments(&filters)?
            }
        };
        records.retain(|record| {
            let index = self.find_attachment_ifindex(record);
            let has_just_moved = record.awaits_engine_move() && index.is_some();
            (has_just_moved || record.is_in_netns(boot_id, self.cookie))
                && attachment_may_need_filter_rules(record)
                && excluded.iter().all(|other| other.owner != record.owner)
                && index.is_none_or(|index| !described.contains(&index))
        });
        Ok(records)
    }
}

/// Describes an attachment's link, but for its index. Returns `None` if the record of its network is
/// lost.
fn read_filter_settings_of_attachment(
    ctx: &Context,
    record: &AttachmentRecord,
    known_network: Option<&NetworkSpec>,
) -> Result<Option<GuardedLink>> {
    let link = GuardedLink {
        dhcp_ifname: has_leases(record).then(|| record.owner.ifname.clone()),
        ..GuardedLink::default()
    };
    let (Some(_), Some(name)) = (&record.tenant, &record.network) else {
        return Ok(Some(link));
    };

    let complete_link = |network: &NetworkSpec| {
        let own_lists =
            record.filter_enforceable_access_lists(record.own_access_lists(), Some(network));
        GuardedLink {
            lists: network.effective_access_lists(own_lists.clone()),
            own_lists,
            is_routed: network.router_bypass_reason().is_none(),
            has_exit: network.uses_exit(),
            tenant_subnets: record.addresses.clone(),
            ..link
        }
    };
    Ok(match known_network {
        Some(network) => Some(complete_link(network)),
        None => ctx.registry()?.network(name)?.as_ref().map(complete_link),
    })
}

fn find_ifindex_of_link_awaiting_move(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<u32>> {
    if !record.awaits_engine_move() {
        return Ok(None);
    }
    let link = links::find(&mut ctx.open_host_netlink()?, &record.owner.ifname)?;
    Ok(link.map(|link| link.index))
}
