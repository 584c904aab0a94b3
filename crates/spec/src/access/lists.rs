//! Both lists of an attachment or a network, and the networks on which they can hold.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::{
    AccessList, InboundList, MAX_ENTRIES, OutboundDestination, OutboundEntry, OutboundList,
    PortRange,
};
use crate::{AttachLinkOptions, NetworkName, NetworkSpec, PortProtocol, Target};
use netpipe_base::{Error, Result};

/// An attachment's own lists, or a network's defaults.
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

    /// These lists, with those of `other` for the directions that have none. A list that only narrows does so.
    #[must_use]
    #[expect(clippy::needless_pass_by_value, reason = "as `Option::or`")]
    pub fn with_defaults(self, other: Self) -> Self {
        Self {
            inbound: AccessList::effective_list(self.inbound.as_ref(), other.inbound.as_ref()),
            outbound: AccessList::effective_list(self.outbound.as_ref(), other.outbound.as_ref()),
        }
    }

    /// The lists for a link that belongs to one of these starting containers. They only narrow.
    ///
    /// A client that `in` drops tries again, so it admits only those that all lists admit. `out` refuses at once, so it
    /// allows what any list allows. netpipe answers no DNS yet, so a name stands for any address, and queries pass.
    pub fn provisional_for_starting(all: &[Self]) -> Self {
        let inbound = all.iter().filter_map(|it| it.inbound.clone());
        let inbound = inbound.map(|list| AccessList {
            only_narrows: true,
            ..list
        });
        let inbound = inbound.fold(None, |both, one| {
            AccessList::effective_list(Some(&one), both.as_ref())
        });
        let each: Option<Vec<_>> = all
            .iter()
            .map(|it| it.outbound.as_ref().filter(|list| !list.watch))
            .collect();
        let outbound = each.filter(|all| !all.is_empty()).and_then(|all| {
            let mut entries = Vec::new();
            for OutboundEntry { to, ports } in all.iter().flat_map(|list| list.entries.clone()) {
                let queries = (
                    OutboundDestination::Any,
                    Some(PortRange::single(PortProtocol::Udp, 53)),
                );
                let wider = match to {
                    OutboundDestination::Subnet(_) => vec![(to, ports)],
                    OutboundDestination::Domain(_) => {
                        vec![(OutboundDestination::Any, ports), queries]
                    }
                    _ => vec![(to, ports), queries],
                };
                for entry in wider
                    .into_iter()
                    .map(|(to, ports)| OutboundEntry { to, ports })
                {
                    entries.extend((!entries.contains(&entry)).then_some(entry));
                }
            }
            (entries.len() <= MAX_ENTRIES).then(|| AccessList {
                only_narrows: true,
                ..AccessList::from_entries(entries)
            })
        });
        Self { inbound, outbound }
    }

    /// The key of each of these lists that allows less beside a network's default, with the text of the list in force.
    pub fn narrowed_by_defaults(&self, default: Self) -> Vec<(&'static str, String)> {
        let in_force = self.clone().with_defaults(default).text_by_direction();
        let both = self.text_by_direction().into_iter().zip(in_force);
        let changed = both.filter(|(own, now)| own.1.is_some() && own != now);
        Vec::from_iter(changed.filter_map(|(_, (key, now))| Some((key, now?))))
    }

    /// These lists without those that may come from an image.
    #[must_use]
    pub fn without_image_lists(&self) -> Self {
        Self {
            inbound: self.inbound.clone().filter(|it| !it.only_narrows),
            outbound: self.outbound.clone().filter(|it| !it.only_narrows),
        }
    }

    /// These lists for a link in a network. An image's list does not keep a container from a network on which no list
    /// holds.
    #[must_use]
    pub fn applicable_to_network(self, network: Option<&NetworkSpec>) -> Self {
        if network.is_some_and(|it| it.router_bypass_reason().is_none()) {
            self
        } else {
            self.without_image_lists()
        }
    }

    /// Refuses the lists of a new container if they do not mean what they say.
    pub fn reject_misleading(self) -> Result<Self> {
        let Self { inbound, outbound } = self.without_image_lists();
        inbound
            .iter()
            .try_for_each(InboundList::reject_misleading)?;
        outbound
            .iter()
            .try_for_each(OutboundList::reject_misleading)?;
        Ok(self)
    }

    /// A warning for each way in which the lists may not do what their author thinks.
    pub fn lint_warnings(&self) -> Vec<String> {
        let all = self.inbound.iter().flat_map(InboundList::lint_warnings);
        let all = all.map(|doubt| format!("in the list `in`, {doubt}"));
        let outbound = self.outbound.iter().flat_map(OutboundList::lint_warnings);
        all.chain(outbound.map(|doubt| format!("in the list `out`, {doubt}")))
            .collect()
    }

    /// These lists as those of a target. The host has `in: none` unless it is given another, whatever its network's
    /// default is.
    #[must_use]
    pub fn with_host_default_deny(mut self, target: &Target) -> Self {
        if *target == Target::Host {
            self.inbound.get_or_insert(InboundList::NONE);
        }
        self
    }

    /// The key of each direction, with the text of its list.
    pub fn text_by_direction(&self) -> [(&'static str, Option<String>); 2] {
        [
            ("in", self.inbound.as_ref().map(ToString::to_string)),
            ("out", self.outbound.as_ref().map(ToString::to_string)),
        ]
    }

    /// The lists as options for a shell. No list contains a quote.
    pub fn to_shell_options(&self) -> Vec<String> {
        let option = |(key, text): (_, Option<String>)| Some(format!("--{key} '{}'", text?));
        self.text_by_direction()
            .into_iter()
            .filter_map(option)
            .collect()
    }

    /// How these lists differ from the wanted ones, in words.
    pub fn describe_differences(&self, wanted: &Self) -> Vec<String> {
        let both = self
            .text_by_direction()
            .into_iter()
            .zip(wanted.text_by_direction());
        both.filter_map(|((key, is), (_, wanted))| match (is, wanted) {
            (Some(is), Some(wanted)) if is != wanted => {
                Some(format!("its list `{key}` is `{is}`, not `{wanted}`"))
            }
            (Some(is), None) => Some(format!("it has the list `{key}`: {is}")),
            (None, Some(wanted)) => Some(format!("it does not have the list `{key}`: {wanted}")),
            _ => None,
        })
        .collect()
    }

    /// Refuses lists unless each packet of the network passes its tenant's router.
    pub fn check_enforceable_on_link(
        &self,
        network: Option<(&NetworkName, &NetworkSpec)>,
    ) -> Result<()> {
        match network {
            Some((name, spec)) => self.check_enforceable(&format_args!("network `{name}`"), spec),
            None => self.check_enforceable(&"this link", &NetworkSpec::default()),
        }
    }

    pub fn check_enforceable(&self, subject: &dyn Display, spec: &NetworkSpec) -> Result<()> {
        let lists = match (
            self.without_image_lists().inbound,
            self.without_image_lists().outbound,
        ) {
            (None, None) => return Ok(()),
            (Some(_), None) => "the list `in`",
            (None, Some(_)) => "the list `out`",
            (Some(_), Some(_)) => "the lists `in` and `out`",
        };
        let Some(why) = spec.router_bypass_reason() else {
            return Ok(());
        };
        Err(
            Error::usage(format!("{lists} cannot be enforced: {subject} {why}")).with_hint(
                "access lists need a tenant's network without --bridge and --layer2: \
                 netpipe network add NAME --tenant TENANT",
            ),
        )
    }
}

impl AttachLinkOptions {
    pub fn access_lists(&self) -> AccessLists {
        AccessLists {
            inbound: self.inbound.clone(),
            outbound: self.outbound.clone(),
        }
    }
}

impl NetworkSpec {
    /// Says why packets of its containers may not pass a tenant's router; none if they all do.
    pub fn router_bypass_reason(&self) -> Option<&'static str> {
        match (&self.tenant, &self.bridge) {
            (None, _) => Some("belongs to no tenant"),
            (_, Some(_)) => {
                Some("is a VLAN of a bridge, where containers reach each other directly")
            }
            _ if self.layer2 => Some("is on layer 2, where containers reach each other directly"),
            _ => None,
        }
    }

    /// The defaults for its containers.
    pub fn default_access_lists(&self) -> AccessLists {
        AccessLists {
            inbound: self.inbound.clone(),
            outbound: self.outbound.clone(),
        }
    }

    pub fn has_access_lists(&self) -> bool {
        self.inbound.is_some() || self.outbound.is_some()
    }

    /// The same network with exactly these defaults.
    #[must_use]
    pub fn with_access_lists(&self, AccessLists { inbound, outbound }: AccessLists) -> Self {
        Self {
            inbound,
            outbound,
            ..self.clone()
        }
    }

    /// Whether two networks differ at most in their defaults and their exit, which change while containers run.
    pub fn eq_ignoring_access_and_exit(&self, other: &Self) -> bool {
        let exit = other.exit.clone();
        Self {
            exit,
            ..self.with_access_lists(other.default_access_lists())
        } == *other
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{AccessLists, NetworkSpec};

    fn access_lists_from_json(value: Value) -> AccessLists {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn lists_hold_only_on_routed_networks_of_tenants() {
        for (network, cause) in [
            (json!({ "tenant": "acme" }), ""),
            (json!({ "tenant": "acme", "internal": true }), ""),
            (json!({ "tenant": "acme", "layer2": true }), "layer 2"),
            (json!({ "tenant": "a", "bridge": "br0" }), "a VLAN"),
            (json!({ "bridge": "br0", "nat": true }), "no tenant"),
        ] {
            let spec: NetworkSpec = serde_json::from_value(network).unwrap();
            assert!(
                AccessLists::default()
                    .check_enforceable(&"it", &spec)
                    .is_ok()
            );
            for given in [json!({ "in": "any" }), json!({ "out": "none" })] {
                let found = access_lists_from_json(given)
                    .check_enforceable(&"it", &spec)
                    .err();
                let found = found.map(|error| error.to_string()).unwrap_or_default();
                assert!(found.contains(cause) && found.is_empty() == cause.is_empty());
            }
        }
    }

    #[test]
    fn each_direction_is_kept_and_compared_by_itself() {
        let has = access_lists_from_json(json!({ "in": "web", "out": "none" }));
        let wanted = access_lists_from_json(json!({ "in": "80 from api" }));
        assert_eq!(
            has.describe_differences(&wanted),
            [
                "its list `in` is `web`, not `80 from api`",
                "it has the list `out`: none"
            ]
        );
        let options = wanted.with_defaults(has).to_shell_options();
        assert_eq!(options, ["--in '80 from api'", "--out 'none'"]);
    }
}
