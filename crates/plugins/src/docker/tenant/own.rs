//! Names the tenant that a Docker network without options gets to itself.
//!
//! The name follows from the network's, so that the same Compose project on another host joins it.

use netpipe_base::{Error, Result};
use netpipe_spec::{NetworkName, NetworkSpec, TenantName};

/// Returns the tenant in the record until Docker has reported the name of network `id`. No other
/// network has it, so it is safe for a release that takes it for the user's choice.
pub(super) fn provisional_tenant(id: &str) -> Result<TenantName> {
    format!("docker-{id:.32}").parse()
}

/// Returns the tenant `NAME`, or `NAME.docker` if other `networks` are in that one. An existing
/// network `name` keeps its tenant, if that is one of the two.
pub(super) fn choose_dedicated_tenant_name(
    name: &NetworkName,
    networks: &[(NetworkName, NetworkSpec)],
) -> Result<TenantName> {
    let text = name.as_str();
    let candidates: [TenantName; 2] = [text.parse()?, format!("{text:.56}.docker").parse()?];

    let existing = networks.iter().find(|(other, _)| other == name);
    if let Some(tenant) = existing.and_then(|(_, spec)| spec.tenant.as_ref())
        && candidates.contains(tenant)
    {
        return Ok(tenant.clone());
    }

    let is_unused =
        |tenant: &TenantName| networks.iter().all(|(_, spec)| spec.tenant.as_ref() != Some(tenant));
    candidates.into_iter().find(is_unused).ok_or_else(|| {
        Error::conflict(format!("the tenant `{name}` has other networks"))
            .with_hint("give Docker's network another name, or name a tenant: -o tenant=NAME")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::choose_dedicated_tenant_name;

    #[test]
    fn a_network_never_joins_the_tenant_of_other_networks() {
        for (networks, expected) in [
            (vec![], Some("acme")),
            (vec![("acme", "acme"), ("db", "acme")], Some("acme")),
            (vec![("db", "acme")], Some("acme.docker")),
            (vec![("acme", "acme.docker")], Some("acme.docker")),
            (vec![("acme", "emca")], Some("acme")),
            (vec![("db", "acme"), ("web", "acme.docker")], None),
        ] {
            let listed = networks.iter().map(|(name, tenant)| json!([name, { "tenant": tenant }]));
            let listed: Vec<_> = serde_json::from_value(listed.collect()).unwrap();

            let tenant = choose_dedicated_tenant_name(&"acme".parse().unwrap(), &listed).ok();
            assert_eq!(tenant, expected.map(|name| name.parse().unwrap()), "{networks:?}");
        }
    }
}
