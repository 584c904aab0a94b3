//! Warns of what a list in a typed `attach` does beyond its own entries: it replaces the previous
//! list, and an access list also holds on the container's other interfaces.

use std::fmt::Display;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::AccessList;
use netpipe_spec::{AttachRequest, LinkKind, join_with_commas};

/// A request that names a list, with the target's attachments from before it ran.
pub struct ListChangeWatch<'r> {
    request: &'r AttachRequest,
    old_records: Vec<AttachmentRecord>,
}

impl<'r> ListChangeWatch<'r> {
    /// Returns `None` if the request names no list. The attach itself reports unreadable records.
    pub fn begin(ctx: &Context, request: &'r AttachRequest) -> Option<Self> {
        let names_list = request.inbound.is_some()
            || request.outbound.is_some()
            || !request.publish.is_empty()
            || !request.routes.is_empty()
            || !request.aliases.is_empty()
            || !request.sysctls.is_empty();
        if !names_list {
            return None;
        }

        let mut old_records = Vec::new();
        if ctx.records.store_exists() {
            let target = ctx.recorded_target_name(&request.target).ok()?;
            old_records = ctx.registry().ok()?.attachments_of_target(&target).ok()?;
        }
        Some(Self { request, old_records })
    }

    /// With `is_exact`, the user has asked for the removal of what the command omits.
    pub fn describe_side_effects(
        &self,
        ctx: &Context,
        new: &AttachmentRecord,
        is_exact: bool,
    ) -> Vec<String> {
        let old = self.old_records.iter().find(|old| old.owner == new.owner);
        let mut warnings = Vec::new();
        if let Some(old) = old.filter(|_| !is_exact) {
            warnings.extend(self.describe_dropped_entries(old, new));
        }

        let starts_inbound = self.request.inbound.is_some()
            && is_enforced(new.inbound.as_ref())
            && !old.is_some_and(|old| is_enforced(old.inbound.as_ref()));
        let starts_outbound = self.request.outbound.is_some()
            && is_enforced(new.outbound.as_ref())
            && !old.is_some_and(|old| is_enforced(old.outbound.as_ref()));
        if (starts_inbound || starts_outbound)
            && !new.is_host_target()
            && let Ok(ifnames) = self.list_interfaces_without_lists(ctx, new)
            && !ifnames.is_empty()
        {
            warnings.push(format!(
                "the access list also restricts the container's other interfaces ({}); there, its \
                 entries with addresses or `any` apply, but not those with containers' names",
                join_with_commas(&ifnames)
            ));
        }
        warnings
    }

    fn describe_dropped_entries(
        &self,
        old: &AttachmentRecord,
        new: &AttachmentRecord,
    ) -> Vec<String> {
        let request = self.request;
        let inbound = [old, new].map(|record| list_entries(record.inbound.as_ref()));
        let outbound = [old, new].map(|record| list_entries(record.outbound.as_ref()));
        let lists = [
            ("--in", request.inbound.is_some(), quote_dropped(inbound[0], inbound[1])),
            ("--out", request.outbound.is_some(), quote_dropped(outbound[0], outbound[1])),
            ("--publish", !request.publish.is_empty(), quote_dropped(&old.publish, &new.publish)),
            ("--route", !request.routes.is_empty(), quote_dropped(&old.routes, &new.routes)),
            ("--alias", !request.aliases.is_empty(), quote_dropped(&old.aliases, &new.aliases)),
            ("--sysctl", !request.sysctls.is_empty(), quote_dropped(&old.sysctls, &new.sysctls)),
        ];

        let mut warnings = Vec::new();
        for (option, is_named, dropped) in lists {
            if is_named && !dropped.is_empty() {
                warnings.push(format!(
                    "{option} replaces the whole list, which has lost {}; to keep an entry, name it too",
                    join_with_commas(&dropped)
                ));
            }
        }
        warnings
    }

    fn list_interfaces_without_lists(
        &self,
        ctx: &Context,
        new: &AttachmentRecord,
    ) -> Result<Vec<String>> {
        let mut exempt = vec![new.owner.ifname.as_str()];
        for record in self.old_records.iter().filter(|record| record.kind == LinkKind::Routed) {
            let network = match &record.network {
                Some(name) => ctx.registry()?.network(name)?,
                None => None,
            };
            if !record.own_access_lists().is_empty()
                || network.is_some_and(|network| network.has_access_lists())
            {
                exempt.push(record.owner.ifname.as_str());
            }
        }

        let target = ctx.resolve_target(&new.owner.target, None)?;
        let (snapshot, _) = NetnsSnapshot::read(&target.netns, |_| Vec::new())?;
        let links = snapshot.links.into_iter().filter(|link| link.up && !link.is_loopback());
        Ok(links.map(|link| link.name).filter(|name| !exempt.contains(&name.as_str())).collect())
    }
}

fn is_enforced<E>(list: Option<&AccessList<E>>) -> bool {
    list.is_some_and(|list| !list.watch)
}

fn list_entries<E>(list: Option<&AccessList<E>>) -> &[E] {
    list.map_or(&[], |list| &list.entries)
}

fn quote_dropped<E: Display + PartialEq>(old: &[E], new: &[E]) -> Vec<String> {
    old.iter().filter(|entry| !new.contains(entry)).map(|entry| format!("`{entry}`")).collect()
}
