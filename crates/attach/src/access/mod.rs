//! Changes an attachment's access lists and DNS names in place, and warns about list entries that
//! match nothing.
//!
//! An *access list* says which clients may connect to an attachment (`in`), or which destinations
//! it may connect to (`out`). The tenant's router enforces it. An attachment's *own* lists are
//! those in its record, as opposed to its network's defaults.

pub mod bypass;
pub mod labels;

use std::collections::{BTreeMap, BTreeSet};

use crate::record_update;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::dns::bypass_guard;
use netpipe_registry::Registry;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::access::InboundSource;
use netpipe_spec::{
    AccessLists, ComposeIdentity, InboundList, LinkKind, NetworkName, NetworkSpec, Target,
    TenantName, find_similar_name,
};
use netpipe_tenants::{ConvergeScope, access};

/// Replaces an attachment's own access lists with `lists`, and applies `edit_names` to its record,
/// without recreating the link. If the target is the host, an omitted inbound list becomes `none`.
/// Rolls back on failure. Returns the new record.
pub fn set_access_lists_and_names(
    ctx: &Context,
    record: &AttachmentRecord,
    lists: AccessLists,
    edit_names: impl FnOnce(&mut AttachmentRecord),
) -> Result<AttachmentRecord> {
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        let mut lists = lists.with_host_default_deny(&before.owner.target);
        if lists != before.own_access_lists() {
            validate_access_lists(ctx, &lists, before.network.as_ref())?;
            lists = lists.clone().applicable_to_network(
                load_network_for_access_lists(ctx, &lists, before.network.as_ref())?.as_ref(),
            );
        }
        (after.inbound, after.outbound) = (lists.inbound, lists.outbound);
        edit_names(after);
        // This closure may return a lock to hold while the record is written, but this change needs
        // none.
        Ok(None)
    };

    record_update::update_attachment_and_host(
        ctx,
        &record.owner,
        "the access lists",
        change,
        update_router_and_dns,
    )
}

/// Stores the Compose identity of a container that a plugin has connected. A failure only causes a
/// warning.
pub fn save_compose_identity(
    ctx: &Context,
    record: &mut AttachmentRecord,
    identity: Option<Box<ComposeIdentity>>,
) {
    if record.compose != identity {
        match set_access_lists_and_names(ctx, record, record.own_access_lists(), |after| {
            after.compose = identity;
        }) {
            Ok(after) => *record = after,
            Err(error) => ctx.warn(format!(
                "cannot record the Compose project of {}: {error}",
                record.owner
            )),
        }
    }
}

/// Stores, for `status`, whether a container's labels were unreadable at its start. The flag is set
/// only for routed links, where access lists apply, and only if the container has no lists from
/// another source.
pub fn save_labels_unreadable_flag(
    ctx: &Context,
    record: &mut AttachmentRecord,
    are_unknown: bool,
) -> Result<()> {
    let are_unknown =
        are_unknown && record.kind == LinkKind::Routed && record.own_access_lists().is_empty();
    if record.labels_unknown != are_unknown {
        *record = set_access_lists_and_names(ctx, record, record.own_access_lists(), |after| {
            after.labels_unknown = are_unknown;
        })?;
    }
    Ok(())
}

/// Applies a record that has just been written to the tenant's router and the container's DNS.
fn update_router_and_dns(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let converge =
        || netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[before, after])).map(drop);
    if before.outbound == after.outbound || after.awaits_engine_move() {
        converge()
    } else {
        bypass_guard::apply_attachment_acl_and_dns_block(ctx, after, converge)
    }
}

/// Validates access lists through [`access::validate::validate_access_lists`], after looking their
/// network up by name.
pub(super) fn validate_access_lists(
    ctx: &Context,
    lists: &AccessLists,
    network: Option<&NetworkName>,
) -> Result<()> {
    let spec = load_network_for_access_lists(ctx, lists, network)?;
    access::validate::validate_access_lists(ctx, lists, network.zip(spec.as_ref()))
}

fn load_network_for_access_lists(
    ctx: &Context,
    lists: &AccessLists,
    name: Option<&NetworkName>,
) -> Result<Option<NetworkSpec>> {
    match name {
        Some(name) if !lists.is_empty() => ctx.registry()?.network(name),
        _ => Ok(None),
    }
}

/// A warning about a container label or about an access list entry.
pub struct LabelOrAccessListWarning {
    /// The container or network that the warning is about, or an unknown client as `NAME.TENANT`.
    pub subject: String,
    pub text: String,
    /// Whether the warning probably indicates a mistake. It is `false` if, for example, a listed
    /// client may just not be running.
    pub is_mistake: bool,
}

/// Returns a warning for each name or network in an inbound list that does not exist in the list's
/// tenant on any host, and each list's lint warnings. Checks the lists of `target`, or, if that is
/// `None`, the lists of this host's attachments and of all networks.
pub fn unknown_client_warnings(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<LabelOrAccessListWarning>> {
    let registry = ctx.registry()?;
    let networks = registry.readable_networks()?;
    let mut records = registry.find_attachments(&[AttachmentFilter::InboundList])?;
    records.retain(|record| target.is_none_or(|target| record.owner.target == *target));

    // Collect the tenants in which each inbound access list applies. A container's list applies in
    // all of its tenants, and a client that it names needs to exist in only one of them.
    let mut lists = BTreeMap::<_, BTreeSet<_>>::new();
    if target.is_none() {
        for (name, spec) in &networks {
            if let (Some(tenant), Some(list)) = (&spec.tenant, &spec.inbound) {
                let subject = format!("network `{name}`");
                lists.entry((subject, list)).or_default().insert(tenant);
            }
        }
    }
    for record in &records {
        if let (Some(tenant), Some(list)) = (&record.tenant, &record.inbound) {
            let subject = format!("`{}`", record.owner.target);
            lists.entry((subject, list)).or_default().insert(tenant);
        }
    }
    if lists.is_empty() {
        return Ok(Vec::new());
    }

    // Check each list against the names in its tenants.
    let names = read_client_names_by_tenant(&registry)?;
    let mut warnings = Vec::new();
    for ((subject, list), tenants) in lists {
        let names = Vec::from_iter(tenants.iter().filter_map(|tenant| names.get(*tenant)));
        for warning in unknown_client_warnings_for_list(list, &tenants, &names, &networks) {
            let client = warning.subject;
            warnings.push(LabelOrAccessListWarning {
                // Do not report a stopped container's name, such as `app`, as a misspelling of
                // `api`.
                is_mistake: warning.is_mistake && !is_stopped_container(&registry, &client),
                subject: format!("{}.{}", client, netpipe_spec::join_with_commas(&tenants)),
                text: format!("the list `in` of {subject} names {}", warning.text),
            });
        }
        for lint in list.lint_warnings() {
            warnings.push(LabelOrAccessListWarning {
                subject: subject.replace('`', ""),
                text: format!("in the list `in` of {subject}, {lint}"),
                is_mistake: false,
            });
        }
    }
    Ok(warnings)
}

/// Returns the names by which access lists can refer to the attachments of all hosts.
fn read_client_names_by_tenant(
    registry: &Registry<'_>,
) -> Result<BTreeMap<TenantName, BTreeSet<String>>> {
    let local = registry.attachments()?;
    let remote = registry.remote_attachments()?;

    let mut names: BTreeMap<TenantName, BTreeSet<String>> = BTreeMap::new();
    for record in local.records.iter().chain(&remote.records) {
        if let Some(tenant) = &record.tenant {
            let tenant_names = names.entry(tenant.clone()).or_default();
            tenant_names.extend(record.access_list_names());
        }
    }
    Ok(names)
}

/// Returns whether `name` is probably a stopped Docker container or Compose service. A stopped
/// container has no attachment, but keeps the reservation of its address. A service is recognised
/// by `-NAME-` in a container's name.
fn is_stopped_container(registry: &Registry<'_>, name: &str) -> bool {
    let addresses = registry.used_addresses(None).unwrap_or_default();
    let service = format!("-{name}-");
    addresses
        .iter()
        .filter_map(|(_, _, address)| address.note.as_deref())
        .any(|note| match ReservationNote::from(note) {
            ReservationNote::Docker(_, reservation) => {
                !reservation.in_use
                    && (reservation.name == name || reservation.name.contains(&service))
            }
            _ => false,
        })
}

/// Returns a warning for each client in `list` that none of `tenants` has. `names` holds the
/// container names of each tenant. In each warning, `subject` is the client and `text` ends a
/// sentence that the caller starts.
fn unknown_client_warnings_for_list(
    list: &InboundList,
    tenants: &BTreeSet<&TenantName>,
    names: &[&BTreeSet<String>],
    networks: &[(NetworkName, NetworkSpec)],
) -> Vec<LabelOrAccessListWarning> {
    let networks: BTreeSet<_> = networks
        .iter()
        .filter(|(_, spec)| spec.tenant.iter().any(|tenant| tenants.contains(tenant)))
        .map(|(name, _)| format!("net:{name}"))
        .collect();
    let tenant = Vec::from_iter(tenants.iter().map(|tenant| tenant.as_str())).join("` or `");
    let clients = BTreeSet::from_iter(list.entries.iter().flat_map(|entry| &entry.from));

    let describe = |client: &InboundSource| {
        let (known_names, kind) = match client {
            InboundSource::Name(_) => (names, "attached container"),
            InboundSource::Network(_) => (&[&networks][..], "network"),
            _ => return None,
        };
        let client_name = client.to_string();
        if known_names.iter().any(|names| names.contains(&client_name)) {
            return None;
        }

        let similar = find_similar_name(
            &client_name,
            known_names.iter().copied().flatten().map(String::as_str),
        );
        // Do not suggest a name that is already in the list: in `web1, web2`, a stopped `web2` is
        // not a misspelling of `web1`.
        let similar =
            similar.filter(|similar| clients.iter().all(|listed| listed.to_string() != **similar));
        let similar = similar.map(|similar| format!("; did you mean `{similar}`?"));
        Some(LabelOrAccessListWarning {
            subject: client_name.clone(),
            is_mistake: similar.is_some() || matches!(client, InboundSource::Network(_)),
            text: format!(
                "`{client_name}`, but tenant `{tenant}` has no such {kind}{}",
                similar.unwrap_or_default()
            ),
        })
    };

    clients.iter().copied().filter_map(describe).collect()
}
