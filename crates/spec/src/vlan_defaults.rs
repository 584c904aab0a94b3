//! What `network add NAME --vlan N` leaves out: the bridge `netpipe0`, and the tenant NAME.

use crate::{IfName, NetworkName, NetworkRequest, NetworkSpec, TenantName};
use netpipe_base::Result;

impl IfName {
    /// Returns the bridge of the VLANs that name none.
    pub fn default_vlan_bridge() -> Self {
        Self::from_static("netpipe0")
    }
}

impl NetworkName {
    /// Returns the tenant that has this network's name.
    pub fn to_default_tenant(&self) -> Result<TenantName> {
        let tenant = self.as_str().parse::<TenantName>();
        tenant.map_err(|error| error.with_hint("or specify the network's tenant: --tenant NAME"))
    }
}

impl NetworkRequest {
    /// Gives a VLAN the bridge and the tenant that the request omits. A VLAN with both `--bridge`
    /// and `--subnet` is a plain network, and gets no tenant. A `recorded` network keeps its own.
    pub fn with_vlan_defaults(
        mut self,
        name: &NetworkName,
        recorded: Option<&NetworkSpec>,
    ) -> Result<Self> {
        let spec = &mut self.spec;
        if (spec.vlan.is_none() && !self.auto_vlan) || spec.parent.is_some() {
            return Ok(self);
        }

        self.implies_bridge = spec.bridge.is_none();
        self.implies_tenant =
            !spec.is_managed() && (self.implies_bridge || spec.subnets.is_empty());
        spec.bridge.get_or_insert_with(IfName::default_vlan_bridge);
        if self.implies_tenant && !recorded.is_some_and(NetworkSpec::has_link) {
            spec.tenant = Some(name.to_default_tenant()?);
        }
        if let Some(recorded) = recorded {
            self.keep_bridge_and_tenant_of(recorded);
        }
        Ok(self)
    }

    /// Replaces the defaults with what the `recorded` network has, because nobody has named them.
    pub fn keep_bridge_and_tenant_of(&mut self, recorded: &NetworkSpec) {
        if self.implies_bridge && (recorded.bridge.is_some() || recorded.parent.is_some()) {
            self.spec.bridge.clone_from(&recorded.bridge);
        }
        if self.implies_tenant && recorded.has_link() {
            self.spec.tenant.clone_from(&recorded.tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{NetworkRequest, NetworkSpec};
    use serde_json::{Value, json};

    fn parse(spec: &Value) -> NetworkSpec {
        serde_json::from_value(spec.clone()).unwrap()
    }

    fn describe(spec: &NetworkSpec) -> String {
        let bridge = spec.bridge.as_ref().map_or("-", |name| name.as_str());
        let tenant = spec.tenant.as_ref().map_or("-", |name| name.as_str());
        format!("{bridge} {tenant}")
    }

    fn with_defaults(spec: &Value) -> NetworkRequest {
        let request = NetworkRequest::from(parse(spec));
        request.with_vlan_defaults(&"acme".parse().unwrap(), None).unwrap()
    }

    #[test]
    fn a_vlan_gets_the_bridge_and_tenant_that_it_omits() {
        let subnets = ["10.0.0.0/24"];
        for (spec, expected) in [
            (json!({"vlan": 10}), "netpipe0 acme"),
            (json!({"vlan": 10, "subnets": subnets}), "netpipe0 acme"),
            (json!({"vlan": 10, "tenant": "emca"}), "netpipe0 emca"),
            (json!({"vlan": 10, "bridge": "br0"}), "br0 acme"),
            (json!({"vlan": 10, "bridge": "br0", "subnets": subnets}), "br0 -"),
            (json!({"vlan": 10, "parent": "eth0"}), "- -"),
            (json!({"subnets": subnets}), "- -"),
        ] {
            assert_eq!(describe(&with_defaults(&spec).spec), expected, "{spec}");
        }
    }

    #[test]
    fn defaults_replace_nothing_of_an_existing_network() {
        for (recorded, expected) in [
            (json!({"vlan": 10, "bridge": "br0"}), "br0 -"),
            (json!({"vlan": 10, "bridge": "br0", "tenant": "emca"}), "br0 emca"),
            (json!({"vlan": 10, "parent": "eth0"}), "- -"),
            (json!({"tenant": "emca"}), "netpipe0 emca"),
        ] {
            let mut request = with_defaults(&json!({"vlan": 10}));
            request.keep_bridge_and_tenant_of(&parse(&recorded));
            assert_eq!(describe(&request.spec), expected, "{recorded}");
        }
    }
}
