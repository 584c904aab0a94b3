//! Changes the access lists and the names of an attachment in place, and finds entries that match nothing.

pub mod bypass;
pub mod labels;

use std::collections::{BTreeMap, BTreeSet};

use crate::record_update;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::dns::bypass_guard;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::access::InboundSource;
use netpipe_spec::{
    AccessLists, ComposeIdentity, InboundList, LinkKind, NetworkName, NetworkSpec, Target,
    TenantName, find_similar_name,
};
use netpipe_tenants::{ConvergeScope, access};

/// Gives an attachment exactly these lists of its own, and whatever names `name` adds to its record, all or
/// nothing. Its link stays. Returns the new record.
pub fn set_access_lists_and_names(
    ctx: &Context,
    record: &AttachmentRecord,
    lists: AccessLists,
    name: impl FnOnce(&mut AttachmentRecord),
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
        name(after);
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

/// Records the Compose role of a container that a plugin has connected. The link stays if this fails.
pub fn save_compose_identity(
    ctx: &Context,
    record: &mut AttachmentRecord,
    role: Option<Box<ComposeIdentity>>,
) {
    if record.compose != role {
        match set_access_lists_and_names(ctx, record, record.own_access_lists(), |after| {
            after.compose = role;
        }) {
            Ok(after) => *record = after,
            Err(error) => ctx.warn(format!(
                "cannot record the Compose project of {}: {error}",
                record.owner
            )),
        }
    }
}

/// Records for `status` whether a container's labels were unreadable at its start. That matters only where lists can
/// apply, and if the container has none from another source.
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

/// Has the router and the container's DNS follow a record that has been written.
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

/// [`access::validate::validate_access_lists`] for a network that is known by its name.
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
    match name.filter(|_| !lists.is_empty()) {
        Some(name) => ctx.registry()?.network(name),
        None => Ok(None),
    }
}

/// A warning about a label, or about an entry of a list.
pub struct LabelOrAccessListWarning {
    /// The container or list that it is about, or an unknown client as `NAME.TENANT`.
    pub subject: String,
    pub text: String,
    /// Whether it probably does harm. Otherwise, for example, a listed client may just not be running.
    pub is_mistake: bool,
}

/// A warning for each name or network in a list `in` that its tenant does not have on any host. It covers the
/// lists of one target, or else those of this host's attachments and of all networks.
pub fn unknown_client_warnings(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<LabelOrAccessListWarning>> {
    let registry = ctx.registry()?;
    let networks = registry.readable_networks()?;
    let mut own = registry.find_attachments(&[AttachmentFilter::InboundList])?;
    own.retain(|record| target.is_none_or(|target| record.owner.target == *target));
    let defaults = networks.iter().filter(|_| target.is_none());
    let defaults = defaults.filter_map(|(name, spec)| {
        let subject = format!("network `{name}`");
        Some((subject, spec.tenant.as_ref()?, spec.inbound.as_ref()?))
    });
    let own = own.iter().filter_map(|record| {
        let subject = format!("`{}`", record.owner.target);
        Some((subject, record.tenant.as_ref()?, record.inbound.as_ref()?))
    });
    // A label's list applies in all tenants of its container, and a client needs to be in only one.
    let mut lists = BTreeMap::<_, BTreeSet<_>>::new();
    for (subject, tenant, list) in defaults.chain(own) {
        lists.entry((subject, list)).or_default().insert(tenant);
    }
    if lists.is_empty() {
        return Ok(Vec::new());
    }
    let mut names: BTreeMap<TenantName, BTreeSet<String>> = BTreeMap::new();
    let here = registry.attachments()?;
    let elsewhere = registry.remote_attachments()?;
    for record in here.records.iter().chain(&elsewhere.records) {
        if let Some(tenant) = &record.tenant {
            let of_tenant = names.entry(tenant.clone()).or_default();
            of_tenant.extend(record.access_list_names());
        }
    }
    // `app` is no misspelling of `api` while it is stopped. It then has no attachment, but keeps its address.
    let is_stopped = |name: &str| {
        let all = registry.used_addresses(None).unwrap_or_default();
        let service = format!("-{name}-");
        let mut notes = all
            .iter()
            .filter_map(|it| it.2.note.as_deref())
            .map(ReservationNote::from);
        notes.any(|note| matches!(note, ReservationNote::Docker(_, it) if !it.uses && (it.name == name || it.name.contains(&service))))
    };
    let mut warnings = Vec::new();
    for ((subject, list), tenants) in lists {
        let names = Vec::from_iter(tenants.iter().filter_map(|it| names.get(*it)));
        let found = unknown_client_warnings_for_list(list, &tenants, &names, &networks).into_iter();
        warnings.extend(found.map(|it| LabelOrAccessListWarning {
            is_mistake: it.is_mistake && !is_stopped(&it.subject),
            subject: format!(
                "{}.{}",
                it.subject,
                netpipe_spec::join_with_commas(&tenants)
            ),
            text: format!("the list `in` of {subject} names {}", it.text),
        }));
        let doubts = list.lint_warnings().into_iter();
        warnings.extend(doubts.map(|doubt| LabelOrAccessListWarning {
            subject: subject.replace('`', ""),
            text: format!("in the list `in` of {subject}, {doubt}"),
            is_mistake: false,
        }));
    }
    Ok(warnings)
}

fn unknown_client_warnings_for_list(
    list: &InboundList,
    tenants: &BTreeSet<&TenantName>,
    names: &[&BTreeSet<String>],
    networks: &[(NetworkName, NetworkSpec)],
) -> Vec<LabelOrAccessListWarning> {
    let networks = networks.iter();
    let networks = networks.filter(|(_, spec)| spec.tenant.iter().any(|it| tenants.contains(it)));
    let tenant = Vec::from_iter(tenants.iter().map(|it| it.as_str())).join("` or `");
    let networks: BTreeSet<_> = networks.map(|(name, _)| format!("net:{name}")).collect();
    let clients = BTreeSet::from_iter(list.entries.iter().flat_map(|entry| &entry.from));
    let describe = |client: &InboundSource| {
        let (known, kind) = match client {
            InboundSource::Name(_) => (names, "attached container"),
            InboundSource::Network(_) => (&[&networks][..], "network"),
            _ => return None,
        };
        let word =
            Some(client.to_string()).filter(|word| !known.iter().any(|it| it.contains(word)))?;
        let near = find_similar_name(&word, known.iter().copied().flatten().map(String::as_str));
        // `web1, web2` is no mistake while `web2` is stopped.
        let near = near.filter(|near| clients.iter().all(|it| it.to_string() != **near));
        let near = near.map(|near| format!("; did you mean `{near}`?"));
        Some(LabelOrAccessListWarning {
            subject: word.clone(),
            is_mistake: near.is_some() || matches!(client, InboundSource::Network(_)),
            text: format!(
                "`{word}`, but tenant `{tenant}` has no such {kind}{}",
                near.unwrap_or_default()
            ),
        })
    };
    clients.iter().copied().filter_map(describe).collect()
}
