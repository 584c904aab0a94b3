//! Says where access lists can hold, and refuses them elsewhere.
//!
//! Lists are enforced in a tenant's router. All packets of a routed network pass it. In a VLAN or a
//! layer 2 network, only those for other networks do, and a neighbour can borrow any address.

use std::fmt::Display;

use super::{AccessLists, OutboundList};
use crate::{AttachLinkOptions, NetworkName, NetworkSpec, TenantName};
use netpipe_base::{Error, Result, command};

/// Why a container's own outbound list cannot hold, and what would help.
struct Obstacle {
    reason: &'static str,
    remedy: &'static str,
}

impl NetworkSpec {
    /// Returns why packets between the network's containers may bypass a tenant's router, or `None`
    /// if all pass it.
    pub fn router_bypass_reason(&self) -> Option<&'static str> {
        match (&self.tenant, &self.bridge) {
            (None, _) => Some("belongs to no tenant"),
            (_, Some(_)) => Some("is a VLAN, where containers reach each other directly"),
            _ if self.layer2 => Some("is on layer 2, where containers reach each other directly"),
            _ => None,
        }
    }

    pub fn is_tenant_layer2_network(&self) -> bool {
        self.tenant.is_some() && self.router_bypass_reason().is_some()
    }

    /// Returns the hint for something that only a routed network has. `subject` is in the plural.
    pub fn hint_to_use_routed_network(&self, subject: &str) -> String {
        let tenant = self.tenant.as_ref().map_or("TENANT", TenantName::as_str);
        let add = command!("netpipe network add NAME --tenant", tenant);
        format!("{subject} need a tenant's routed network: {add}")
    }

    /// Returns the outbound list of a container whose own list is `declared`.
    ///
    /// On a segment, that list only narrows the network's, or a neighbour would gain by borrowing
    /// the container's address.
    pub fn effective_outbound_list(&self, declared: Option<&OutboundList>) -> Option<OutboundList> {
        let declared = declared.map(|list| OutboundList {
            only_narrows: list.only_narrows
                || self.outbound.is_some() && self.is_tenant_layer2_network(),
            ..list.clone()
        });
        OutboundList::override_or_intersect_access_lists(declared.as_ref(), self.outbound.as_ref())
    }

    pub fn effective_access_lists(&self, declared: AccessLists) -> AccessLists {
        AccessLists {
            outbound: self.effective_outbound_list(declared.outbound.as_ref()),
            ..declared.with_defaults(self.default_access_lists())
        }
    }

    /// Returns a warning if the network's list takes something from a container's `declared` list.
    pub fn warning_if_network_narrows_outbound_list(
        &self,
        declared: &AccessLists,
    ) -> Option<String> {
        let declared = declared.outbound.as_ref().filter(|list| !list.only_narrows)?;
        let effective = self.effective_outbound_list(Some(declared))?;
        (effective.to_string() != declared.to_string()).then(|| {
            format!(
                "in a VLAN, the list `out` only narrows the network's list, and so is `{effective}`"
            )
        })
    }

    /// Returns what keeps the router from knowing that a packet is from the container with `link`.
    fn find_obstacle_to_per_container_access_list(
        &self,
        link: &AttachLinkOptions,
    ) -> Option<Obstacle> {
        if !self.is_tenant_layer2_network() {
            return None;
        }
        let secured = AttachLinkOptions { port_security: true, ..link.clone() };
        let is_foreign = |gateway| !self.gateways.contains(gateway);

        let (reason, remedy) = if self.bridge.is_none() {
            (
                "a --layer2 network has no port security, which proves a packet's source",
                "give the list to the network",
            )
        } else if !self.default_route_via.is_empty() {
            ("the network's default route leads through your own router", "filter on that router")
        } else if !self.is_carried_by_fabric() {
            (
                "the VLAN's trunk may lead to another host's router",
                "give the list to the network, or change it to --carried-by fabric",
            )
        } else if link.no_port_security {
            (
                "in a VLAN it needs port security, from which the link is exempt",
                "pass --port-security or --no-out",
            )
        } else if secured.check_port_security(None).is_err() {
            (
                "in a VLAN it needs port security, which a trunk or a random link-local address \
                 rules out",
                "give the list to the network",
            )
        } else if link.gateways.iter().any(is_foreign) {
            ("the link's gateway is not the tenant's router", "omit the gateway")
        } else {
            return None;
        };
        Some(Obstacle { reason, remedy })
    }
}

impl AccessLists {
    /// Returns these lists without those from an image that cannot hold on `link`, and so would
    /// keep the container from joining.
    #[must_use]
    pub fn without_unenforceable_image_lists(
        self,
        link: &AttachLinkOptions,
        network: &NetworkSpec,
    ) -> Self {
        if network.router_bypass_reason().is_none() {
            return self;
        }
        let mut lists = self.without_lists_from_image_labels();
        if network.tenant.is_some()
            && network.find_obstacle_to_per_container_access_list(link).is_none()
        {
            lists.outbound = self.outbound;
        }
        lists
    }

    /// Fails if these lists cannot hold as the defaults of the network `spec`, which `subject` names.
    /// Lists that may come from an image are ignored.
    pub fn check_enforceable(&self, subject: &dyn Display, spec: &NetworkSpec) -> Result<()> {
        let Some(reason) = spec.router_bypass_reason() else {
            return Ok(());
        };

        let Self { inbound, outbound } = self.without_lists_from_image_labels();
        let refuses_outbound = outbound.is_some() && spec.tenant.is_none();
        let list_names = match (inbound.is_some(), refuses_outbound) {
            (false, false) => return Ok(()),
            (true, false) => "the list `in`",
            (false, true) => "the list `out`",
            (true, true) => "the lists `in` and `out`",
        };
        let needy = match spec.tenant {
            Some(_) => "inbound lists",
            None => "access lists",
        };
        let message = format!("{list_names} cannot be enforced: {subject} {reason}");
        Err(Error::usage(message).with_hint(spec.hint_to_use_routed_network(needy)))
    }

    /// Fails if netpipe cannot enforce these lists for a container that `link` attaches. Lists that
    /// may come from an image are ignored.
    pub fn check_enforceable_on_link(
        &self,
        link: &AttachLinkOptions,
        network: Option<(&NetworkName, &NetworkSpec)>,
    ) -> Result<()> {
        let Some((name, spec)) = network else {
            return self.check_enforceable(&"this link", &NetworkSpec::default());
        };
        self.check_enforceable(&format_args!("network `{name}`"), spec)?;

        if self.without_lists_from_image_labels().outbound.is_some()
            && let Some(Obstacle { reason, remedy }) =
                spec.find_obstacle_to_per_container_access_list(link)
        {
            let message = format!(
                "a container's own list `out` cannot be enforced in network `{name}`: {reason}"
            );
            return Err(Error::usage(message).with_hint(remedy));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::{AccessLists, AttachLinkOptions, NetworkSpec};

    fn vlan(carrier: &str) -> Value {
        json!({ "tenant": "acme", "bridge": "br0", "vlan": 10, "carried_by": carrier })
    }

    #[test]
    fn each_list_is_refused_where_it_would_not_hold() {
        let layer2 = json!({ "tenant": "acme", "layer2": true });
        let nat = json!({ "bridge": "br0", "nat": true });
        // The causes are for `in`, the network's `out`, and a container's `out`.
        for (network, causes) in [
            (json!({ "tenant": "acme" }), ["", "", ""]),
            (vlan("fabric"), ["a VLAN", "", ""]),
            (vlan("trunk"), ["a VLAN", "", "another host's router"]),
            (layer2, ["layer 2", "", "port security"]),
            (nat, ["no tenant"; 3]),
        ] {
            let spec: NetworkSpec = from_value(network).unwrap();
            let name = "shop".parse().unwrap();
            let inbound: AccessLists = from_value(json!({ "in": "any" })).unwrap();
            let outbound: AccessLists = from_value(json!({ "out": "none" })).unwrap();
            let link = AttachLinkOptions::default();
            let results = [
                inbound.check_enforceable_on_link(&link, Some((&name, &spec))),
                outbound.check_enforceable(&"it", &spec),
                outbound.check_enforceable_on_link(&link, Some((&name, &spec))),
            ];
            for (result, cause) in results.into_iter().zip(causes) {
                let text = result.err().map(|error| error.to_string());
                let text = text.unwrap_or_default();
                assert!(text.contains(cause), "{text}");
                assert_eq!(text.is_empty(), cause.is_empty(), "{text}");
            }
        }
    }

    #[test]
    fn a_link_without_a_proven_source_refuses_its_own_list_and_drops_an_images() {
        let spec: NetworkSpec = from_value(vlan("fabric")).unwrap();
        let name = "shop".parse().unwrap();
        let declared: AccessLists = from_value(json!({ "out": "none" })).unwrap();
        let mut of_image = declared.clone();
        of_image.outbound.as_mut().unwrap().only_narrows = true;

        let mut links = [(); 3].map(|()| AttachLinkOptions::default());
        let kept = of_image.clone().without_unenforceable_image_lists(&links[0], &spec);
        assert_eq!(kept, of_image);

        links[0].no_port_security = true;
        links[1].trunk = Some("10,20".parse().unwrap());
        links[2].gateways.push("10.0.0.254".parse().unwrap());
        for link in &links {
            let network = Some((&name, &spec));
            assert!(declared.check_enforceable_on_link(link, network).is_err());
            assert!(of_image.clone().without_unenforceable_image_lists(link, &spec).is_empty());
        }
    }

    #[test]
    fn a_borrowed_address_gains_nothing_in_a_vlan() {
        for (default, declared, expected) in [
            ("none", "any", "none"),
            ("none", "watch", "none"),
            ("10.0.0.0/8", "10.1.2.3:80, 192.0.2.1", "10.1.2.3:80"),
            ("watch", "lan", "lan"),
        ] {
            let mut spec: NetworkSpec = from_value(vlan("fabric")).unwrap();
            spec.outbound = Some(default.parse().unwrap());
            let own_list = declared.parse().unwrap();
            let effective = |spec: &NetworkSpec| spec.effective_outbound_list(Some(&own_list));
            assert_eq!(effective(&spec).unwrap().to_string(), expected);

            (spec.bridge, spec.vlan, spec.carried_by) = (None, None, None);
            assert_eq!(effective(&spec).unwrap(), own_list);
        }
    }
}
