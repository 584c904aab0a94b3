//! Works out which pair of access lists applies to a container's interface.

use serde::{Deserialize, Serialize};

use super::{
    AccessList, InboundList, MAX_ENTRIES, OutboundDestination, OutboundEntry, OutboundList,
    PortRange,
};
use crate::{AttachLinkOptions, NetworkSpec, PortProtocol, Target};
use netpipe_base::command;

/// The inbound and outbound lists of an attachment, or the default lists of a network. `None` means
/// that no list is set for that direction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessLists {
    #[serde(rename = "in", skip_serializing_if = "Option::is_none", default)]
    pub inbound: Option<InboundList>,
    #[serde(rename = "out", skip_serializing_if = "Option::is_none", default)]
    pub outbound: Option<OutboundList>,
}

impl AccessLists {
    pub fn is_empty(&self) -> bool {
        self.inbound.is_none() && self.outbound.is_none()
    }

    /// Combines these lists with a network's `defaults`, each direction by itself, as
    /// `AccessList::override_or_intersect_access_lists` does.
    #[must_use]
    #[expect(clippy::needless_pass_by_value, reason = "as `Option::or`")]
    pub fn with_defaults(self, defaults: Self) -> Self {
        Self {
            inbound: AccessList::override_or_intersect_access_lists(
                self.inbound.as_ref(),
                defaults.inbound.as_ref(),
            ),
            outbound: AccessList::override_or_intersect_access_lists(
                self.outbound.as_ref(),
                defaults.outbound.as_ref(),
            ),
        }
    }

    /// Returns the lists that protect a new link until netpipe knows which container it belongs to.
    /// `candidates` are the lists of the containers that are currently starting. The result can
    /// only restrict the network's default lists.
    ///
    /// - Inbound, only what every candidate allows is allowed. Too strict a list is harmless here,
    ///   because packets are dropped silently and the client retries.
    /// - Outbound, whatever any candidate allows is allowed, because a blocked connection fails at
    ///   once. Domains are widened by `widen_entry_for_use_without_netpipe_dns`.
    pub fn provisional_lists_for_starting_container(candidates: &[Self]) -> Self {
        Self {
            inbound: intersect_candidate_inbound_lists(candidates),
            outbound: union_of_candidate_outbound_lists(candidates),
        }
    }

    /// Returns the lists that end up different from what was declared, because the network's
    /// `defaults` restrict them.
    ///
    /// Each is given as its direction (`in` or `out`) and its effective text. This can happen only
    /// to a list with `only_narrows` set, since any other list replaces the default.
    pub fn describe_lists_narrowed_by_defaults(
        &self,
        defaults: Self,
    ) -> Vec<(&'static str, String)> {
        let effective = self.clone().with_defaults(defaults);

        let mut narrowed = Vec::new();
        for direction in Direction::ALL {
            if let Some(declared_text) = self.format_access_list(direction)
                && let Some(effective_text) = effective.format_access_list(direction)
                && declared_text != effective_text
            {
                narrowed.push((direction.key(), effective_text));
            }
        }
        narrowed
    }

    #[must_use]
    pub fn without_lists_from_image_labels(&self) -> Self {
        Self {
            inbound: self.inbound.clone().filter(|list| !list.only_narrows),
            outbound: self.outbound.clone().filter(|list| !list.only_narrows),
        }
    }

    pub fn lint_warnings(&self) -> Vec<String> {
        let inbound = self
            .inbound
            .iter()
            .flat_map(InboundList::lint_warnings)
            .map(|warning| format!("in the list `in`, {warning}"));
        let outbound = self
            .outbound
            .iter()
            .flat_map(OutboundList::lint_warnings)
            .map(|warning| format!("in the list `out`, {warning}"));

        inbound.chain(outbound).collect()
    }

    /// Sets the inbound list to `none` if the target is this host and has no inbound list. The
    /// network's default list never opens the host.
    #[must_use]
    pub fn with_inbound_default_deny_if_host(mut self, target: &Target) -> Self {
        if *target == Target::Host {
            self.inbound.get_or_insert(InboundList::NONE);
        }
        self
    }

    /// Returns the keys `in` and `out`, each with the text of its list if that list is set.
    pub fn format_access_list_per_direction(&self) -> [(&'static str, Option<String>); 2] {
        Direction::ALL.map(|direction| (direction.key(), self.format_access_list(direction)))
    }

    fn format_access_list(&self, direction: Direction) -> Option<String> {
        match direction {
            Direction::Inbound => self.inbound.as_ref().map(ToString::to_string),
            Direction::Outbound => self.outbound.as_ref().map(ToString::to_string),
        }
    }

    pub fn to_shell_options(&self) -> Vec<String> {
        let mut options = Vec::new();
        for (key, text) in self.format_access_list_per_direction() {
            if let Some(text) = text {
                options.push(command!(format!("--{key}")).quoted(&text).to_string());
            }
        }
        options
    }

    /// Describes how these lists differ from the `desired` lists, with one phrase per differing
    /// direction.
    pub fn describe_differences(&self, desired: &Self) -> Vec<String> {
        Direction::ALL
            .into_iter()
            .filter_map(|direction| self.describe_difference(desired, direction))
            .collect()
    }

    fn describe_difference(&self, desired_lists: &Self, direction: Direction) -> Option<String> {
        let key = direction.key();
        match (self.format_access_list(direction), desired_lists.format_access_list(direction)) {
            (Some(actual), Some(desired)) if actual != desired => {
                Some(format!("its list `{key}` is `{actual}`, not `{desired}`"))
            }
            (Some(actual), None) => Some(format!("it has the list `{key}`: {actual}")),
            (None, Some(desired)) => Some(format!("it does not have the list `{key}`: {desired}")),
            _ => None,
        }
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Inbound,
    Outbound,
}

impl Direction {
    const ALL: [Self; 2] = [Self::Inbound, Self::Outbound];

    fn key(self) -> &'static str {
        match self {
            Self::Inbound => "in",
            Self::Outbound => "out",
        }
    }
}

/// Returns the intersection of the inbound lists that the candidates have. Candidates without an
/// inbound list are skipped, and the result is `None` if none has one.
fn intersect_candidate_inbound_lists(candidates: &[AccessLists]) -> Option<InboundList> {
    let mut intersection: Option<InboundList> = None;
    for mut list in candidates.iter().filter_map(|lists| lists.inbound.clone()) {
        // With this flag, `override_or_intersect_access_lists` intersects the list with the earlier ones. The result
        // keeps the flag, so that it can only restrict the network's default list.
        list.only_narrows = true;
        intersection =
            AccessList::override_or_intersect_access_lists(Some(&list), intersection.as_ref());
    }
    intersection
}

/// Returns an outbound list that allows whatever any of the `candidates` allows.
///
/// `None` means that no list is imposed, so that the network's default applies. That is the case if
/// there is no candidate, if a candidate has no list or one in `watch` mode, or if the union has
/// too many entries.
fn union_of_candidate_outbound_lists(candidates: &[AccessLists]) -> Option<OutboundList> {
    if candidates.is_empty() {
        return None;
    }

    let mut entries = Vec::new();
    for candidate in candidates {
        // A candidate without a list, or with one in `watch` mode, blocks nothing of its own, so
        // the union cannot block anything either.
        let list = candidate.outbound.as_ref()?;
        if list.watch {
            return None;
        }
        for entry in list.entries.iter().flat_map(widen_entry_for_use_without_netpipe_dns) {
            if !entries.contains(&entry) {
                entries.push(entry);
            }
        }
    }
    if entries.len() > MAX_ENTRIES {
        return None;
    }

    Some(AccessList { only_narrows: true, ..AccessList::from_entries(entries) })
}

/// Rewrites an outbound `entry` for a link whose DNS queries netpipe does not answer yet.
///
/// netpipe learns a domain's addresses from its own DNS answers, so on such a link it cannot
/// enforce `api.example.com:443`. That entry becomes `any:443`. Queries to any DNS server are
/// allowed too, unless the entry names a subnet.
fn widen_entry_for_use_without_netpipe_dns(entry: &OutboundEntry) -> Vec<OutboundEntry> {
    const DNS_PORT: u16 = 53;
    let anywhere = |ports| OutboundEntry { to: OutboundDestination::Any, ports };
    let dns_queries = anywhere(Some(PortRange::single(PortProtocol::Udp, DNS_PORT)));

    match entry.to {
        OutboundDestination::Subnet(_) => vec![entry.clone()],
        OutboundDestination::Domain(_) => vec![anywhere(entry.ports), dns_queries],
        _ => vec![entry.clone(), dns_queries],
    }
}

impl AttachLinkOptions {
    pub fn access_lists(&self) -> AccessLists {
        AccessLists { inbound: self.inbound.clone(), outbound: self.outbound.clone() }
    }
}

impl NetworkSpec {
    pub fn default_access_lists(&self) -> AccessLists {
        AccessLists { inbound: self.inbound.clone(), outbound: self.outbound.clone() }
    }

    pub fn has_access_lists(&self) -> bool {
        self.inbound.is_some() || self.outbound.is_some()
    }

    #[must_use]
    pub fn with_access_lists(&self, AccessLists { inbound, outbound }: AccessLists) -> Self {
        Self { inbound, outbound, ..self.clone() }
    }

    /// Returns whether two networks are equal apart from their default access lists and exit, which
    /// may change while containers run.
    pub fn eq_ignoring_access_and_exit(&self, other: &Self) -> bool {
        let mut adjusted = self.with_access_lists(other.default_access_lists());
        adjusted.exit.clone_from(&other.exit);
        adjusted == *other
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::AccessLists;

    fn access_lists_from_json(value: Value) -> AccessLists {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn each_direction_is_kept_and_compared_by_itself() {
        let actual = access_lists_from_json(json!({ "in": "web", "out": "none" }));
        let desired = access_lists_from_json(json!({ "in": "80 from api" }));

        assert_eq!(
            actual.describe_differences(&desired),
            ["its list `in` is `web`, not `80 from api`", "it has the list `out`: none"]
        );

        let options = desired.with_defaults(actual).to_shell_options();
        assert_eq!(options, ["--in '80 from api'", "--out 'none'"]);
    }
}
