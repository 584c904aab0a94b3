//! Changes who may connect to a container, and warns about rules that match nobody.
//!
//! The tenant's router enforces the access lists, so they change without a new link. An
//! attachment's *own* lists are those in its record, as opposed to its network's defaults. A list
//! with a misspelled client is valid, but silently locks the client out; hence the warnings.

pub(crate) mod implied_security;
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
use netpipe_spec::guard::GuardSetters;
use netpipe_spec::{
    AccessLists, AttachLinkOptions, ComposeIdentity, InboundList, NetworkName, NetworkSpec, Target,
    TenantName, find_similar_name,
};
use netpipe_tenants::access::container_guard;
use netpipe_tenants::{ConvergeScope, access};

/// Replaces an attachment's own access lists with `lists`, without recreating the link, and returns
/// the new record.
///
/// `edit_names` may make other changes to the record, such as to its DNS names. If the target is
/// the host, an omitted inbound list becomes `none`. Rolls back on failure.
pub fn set_access_lists_and_names(
    ctx: &Context,
    record: &AttachmentRecord,
    lists: AccessLists,
    edit_names: impl FnOnce(&mut AttachmentRecord),
) -> Result<AttachmentRecord> {
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        let lists = validate_and_normalize_access_lists(ctx, lists, before)?;
        after.set_own_access_lists(lists);
        // A refusal must come before the record is written.
        implied_security::plan_port_security_for_new_access_lists(ctx, before, after)?;
        edit_names(after);

        let no_lock_to_hold = None;
        Ok(no_lock_to_hold)
    };

    record_update::update_attachment_and_host(
        ctx,
        &record.owner,
        "the access lists",
        change,
        update_router_and_dns,
    )
}

/// Replaces an attachment's own access lists, and in the same write who has set its guards.
pub fn set_access_lists(
    ctx: &Context,
    record: &AttachmentRecord,
    lists: AccessLists,
    setters: &GuardSetters,
) -> Result<AttachmentRecord> {
    set_access_lists_and_names(ctx, record, lists, |after| {
        after.guard_setters.clone_from(setters);
    })
}

/// Returns the lists to store in `record`. Lists that differ from the record's are validated, and
/// reduced to what applies to its network.
fn validate_and_normalize_access_lists(
    ctx: &Context,
    lists: AccessLists,
    record: &AttachmentRecord,
) -> Result<AccessLists> {
    let lists = lists.with_inbound_default_deny_if_host(&record.owner.target);
    if lists == record.own_access_lists() {
        return Ok(lists);
    }

    let network_name = record.network.as_ref();
    validate_access_lists(ctx, &lists, &record.to_link_config(), network_name)?;
    let network = load_network_for_access_lists(ctx, &lists, network_name)?;
    Ok(record.filter_enforceable_access_lists(lists, network.as_ref()))
}

/// Stores the Compose identity, such as the project, of a container that a plugin has connected. A
/// failure only causes a warning.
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
            Err(error) => {
                ctx.warn(format!("cannot record the Compose project of {}: {error}", record.owner));
            }
        }
    }
}

/// Stores, for `netpipe status`, whether a container's labels were unreadable at its start.
///
/// Unreadable labels may have held access lists. So the flag is set only in a tenant, where
/// access lists apply, and only if the container has no lists from another source.
pub fn save_labels_unreadable_flag(
    ctx: &Context,
    record: &mut AttachmentRecord,
    labels_are_unreadable: bool,
) -> Result<()> {
    let may_miss_lists =
        labels_are_unreadable && record.tenant.is_some() && record.own_access_lists().is_empty();
    if record.labels_unknown != may_miss_lists {
        *record = set_access_lists_and_names(ctx, record, record.own_access_lists(), |after| {
            after.labels_unknown = may_miss_lists;
        })?;
    }
    Ok(())
}

fn update_router_and_dns(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    implied_security::update_port(ctx, before, after)?;

    let update_router = || {
        netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[before, after]))?;
        if before.own_access_lists() != after.own_access_lists() {
            container_guard::sync_container_filter_if_running(ctx, after)?;
        }
        Ok(())
    };
    // An outbound list can also block Docker's DNS, with a rule inside the container's namespace.
    // That rule needs no update if the list is unchanged. It cannot be updated before the engine
    // has moved the link into the container, because the namespace is not known yet.
    if before.outbound == after.outbound || after.awaits_engine_move() {
        update_router()
    } else {
        bypass_guard::apply_attachment_acl_and_dns_block(ctx, after, update_router)
    }
}

pub(super) fn validate_access_lists(
    ctx: &Context,
    lists: &AccessLists,
    link: &AttachLinkOptions,
    network: Option<&NetworkName>,
) -> Result<()> {
    let spec = load_network_for_access_lists(ctx, lists, network)?;
    access::validate::validate_access_lists(ctx, lists, link, network.zip(spec.as_ref()))
}

/// `None` means that there are no lists to check, or that the attachment has no registered network.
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

pub struct AccessConfigWarning {
    /// The container or network that the warning is about, or an unknown client as `NAME.TENANT`.
    pub subject: String,
    pub text: String,
    /// Whether the warning probably indicates a mistake. It is `false` if, for example, a listed
    /// client may just not be running.
    pub is_mistake: bool,
}

/// Returns a warning for each name or network in an inbound list that does not exist in the list's
/// tenant on any host, and each list's lint warnings.
///
/// Checks the lists of `target`, or, if that is `None`, the lists of this host's attachments and of
/// all networks.
pub fn find_unknown_access_list_name_warnings(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<AccessConfigWarning>> {
    let registry = ctx.registry()?;
    let networks = registry.list_decodable_networks()?;
    let mut records = registry.find_attachments(&[AttachmentFilter::InboundList])?;
    records.retain(|record| target.is_none_or(|target| record.owner.target == *target));

    let tenants_by_list = group_tenants_by_inbound_access_list(&networks, &records, target);
    if tenants_by_list.is_empty() {
        return Ok(Vec::new());
    }

    let names_by_tenant = read_access_list_names_by_tenant(&registry)?;
    // Most lists share their tenants, and collecting the clients for each would take quadratic time.
    let mut known_by_tenants = BTreeMap::new();
    let mut warnings = Vec::new();
    for (OwnedList { subject, list }, tenants) in tenants_by_list {
        let known = known_by_tenants.entry(tenants.clone()).or_insert_with(|| {
            KnownClients::collect_client_names_in_tenants(&tenants, &names_by_tenant, &networks)
        });
        for client in find_unknown_names_in_inbound_list(list, &tenants, known) {
            warnings.push(AccessConfigWarning {
                // Do not report a stopped container's name, such as `app`, as a misspelling of
                // `api`.
                is_mistake: client.is_likely_mistake
                    && !is_stopped_container(&registry, &client.name),
                subject: format!("{}.{}", client.name, netpipe_spec::join_with_commas(&tenants)),
                text: format!("the list `in` of {subject} names {}", client.description),
            });
        }
        for lint in list.lint_warnings() {
            warnings.push(AccessConfigWarning {
                subject: subject.replace('`', ""),
                text: format!("in the list `in` of {subject}, {lint}"),
                is_mistake: false,
            });
        }
    }
    Ok(warnings)
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OwnedList<'a> {
    /// The container or network as a message names it, with its name in backticks.
    subject: String,
    list: &'a InboundList,
}

/// Returns the tenants in which each inbound list applies.
///
/// A container's list applies in all of its tenants, and a client that it names needs to exist in
/// only one of them. The networks' lists are included only without a `target`.
fn group_tenants_by_inbound_access_list<'a>(
    networks: &'a [(NetworkName, NetworkSpec)],
    records: &'a [AttachmentRecord],
    target: Option<&Target>,
) -> BTreeMap<OwnedList<'a>, BTreeSet<&'a TenantName>> {
    let mut tenants_by_list = BTreeMap::<_, BTreeSet<_>>::new();
    if target.is_none() {
        for (name, spec) in networks {
            if let (Some(tenant), Some(list)) = (&spec.tenant, &spec.inbound) {
                let subject = format!("network `{name}`");
                tenants_by_list.entry(OwnedList { subject, list }).or_default().insert(tenant);
            }
        }
    }
    for record in records {
        if let (Some(tenant), Some(list)) = (&record.tenant, &record.inbound) {
            let subject = format!("`{}`", record.owner.target);
            tenants_by_list.entry(OwnedList { subject, list }).or_default().insert(tenant);
        }
    }
    tenants_by_list
}

/// Returns the names by which access lists can refer to the attachments of all hosts.
fn read_access_list_names_by_tenant(
    registry: &Registry<'_>,
) -> Result<BTreeMap<TenantName, BTreeSet<String>>> {
    let local = registry.attachments()?;
    let remote = registry.remote_attachments()?;

    let mut names: BTreeMap<TenantName, BTreeSet<String>> = BTreeMap::new();
    for record in local.records.iter().chain(&remote.records) {
        if let Some(tenant) = &record.tenant {
            let tenant_names = names.entry(tenant.clone()).or_default();
            tenant_names.extend(record.names_matched_by_access_lists());
        }
    }
    Ok(names)
}

/// Returns whether `name` is probably a stopped Docker container or Compose service.
///
/// A stopped container has no attachment, but keeps the reservation of its address. A service such
/// as `db` is recognised by its place in a container's name, such as `shop-db-1`.
fn is_stopped_container(registry: &Registry<'_>, name: &str) -> bool {
    // `None` asks for the addresses of all networks. If they cannot be read, no container counts as
    // stopped.
    let addresses = registry.used_addresses(None).unwrap_or_default();
    // An address's note says for what it is reserved. Look for a Docker reservation that is not in
    // use and has a matching name.
    let service_infix = format!("-{name}-");
    addresses.iter().filter_map(|(_, _, address)| address.note.as_deref()).any(|note| {
        match ReservationNote::from(note) {
            ReservationNote::Docker(_, reservation) => {
                !reservation.in_use
                    && (reservation.name == name || reservation.name.contains(&service_infix))
            }
            _ => false,
        }
    })
}

/// The clients that exist in some tenants, written as in an access list.
struct KnownClients {
    containers: Vec<String>,
    networks: Vec<String>,
}

impl KnownClients {
    fn collect_client_names_in_tenants(
        tenants: &BTreeSet<&TenantName>,
        names_by_tenant: &BTreeMap<TenantName, BTreeSet<String>>,
        networks: &[(NetworkName, NetworkSpec)],
    ) -> Self {
        let containers = tenants
            .iter()
            .filter_map(|tenant| names_by_tenant.get(*tenant))
            .flatten()
            .cloned()
            .collect();

        let mut sorted_networks = BTreeSet::new();
        for (name, spec) in networks {
            if let Some(tenant) = &spec.tenant
                && tenants.contains(tenant)
            {
                sorted_networks.insert(format!("net:{name}"));
            }
        }
        Self { containers, networks: sorted_networks.into_iter().collect() }
    }
}

struct UnknownClient {
    name: String,
    /// The client and what is wrong with it, as the end of the sentence "the list names ...".
    description: String,
    is_likely_mistake: bool,
}

fn find_unknown_names_in_inbound_list(
    list: &InboundList,
    tenants: &BTreeSet<&TenantName>,
    known: &KnownClients,
) -> Vec<UnknownClient> {
    // The message quotes `tenant_names` as a whole, so the separator closes one tenant's quote and
    // opens the next.
    let tenant_names = Vec::from_iter(tenants.iter().map(|tenant| tenant.as_str())).join("` or `");
    let clients = BTreeSet::from_iter(list.entries.iter().flat_map(|entry| &entry.from));
    let is_in_list = |name: &str| clients.iter().any(|listed| listed.to_string() == name);

    let mut unknown = Vec::new();
    for client in &clients {
        let (known_names, kind) = match client {
            InboundSource::Name(_) => (&known.containers, "attached container"),
            InboundSource::Network(_) => (&known.networks, "network"),
            _ => continue,
        };
        let client_name = client.to_string();
        if known_names.contains(&client_name) {
            continue;
        }

        // Do not suggest a name that is already in the list: in `web1, web2`, a stopped `web2` is
        // not a misspelling of `web1`.
        let suggestion =
            match find_similar_name(&client_name, known_names.iter().map(String::as_str)) {
                Some(similar) if !is_in_list(similar) => {
                    Some(format!("; did you mean `{similar}`?"))
                }
                _ => None,
            };
        unknown.push(UnknownClient {
            // Containers come and go, so an unknown one counts as a mistake only if a similar name
            // exists. A missing network counts in any case.
            is_likely_mistake: suggestion.is_some() || matches!(client, InboundSource::Network(_)),
            description: format!(
                "`{client_name}`, but tenant `{tenant_names}` has no such {kind}{}",
                suggestion.unwrap_or_default()
            ),
            name: client_name,
        });
    }
    unknown
}
