//! The rules for the host as a target. It joins a tenant's routed network, and nothing else of it changes.

use clap::{Args as _, Command};
use serde_json::Value;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AddressSpec, AttachLinkOptions, AttachRequest, LinkKind, NetworkName, NetworkSpec, Target,
    subnets_overlap,
};
use netpipe_tenants::{host_member, lookup};

/// The options that the host may have. All others are refused, also those that are added later.
const ALLOWED_OPTIONS: [&str; 11] = [
    "in",
    "alias",
    "mac",
    "mtu",
    "network",
    "no-announce",
    "no-firewall",
    "no-probe",
    "replace",
    "reserved",
    "subnet",
];

/// Refuses a link or an option that the host cannot have, and names its interface. Other targets pass unchanged.
pub fn validate_and_adapt_request(request: &mut AttachRequest) -> Result<()> {
    if request.target != Target::Host {
        return Ok(());
    }
    let is_routed = request.link.kind == Some(LinkKind::Routed);
    let Some(network) = request.network.as_ref().filter(|_| is_routed) else {
        return Err(Error::usage(
            "the target is in the host's own network namespace, which can only join a tenant's \
             routed network",
        )
        .with_hint(
            "specify such a network as `net:NAME`, or specify the namespace of a container",
        ));
    };
    let name = names::host_member_ifname(network);
    request.config.ifname.take_if(|given| *given == name);
    if let Some(option) = find_unsupported_option(&request.config)? {
        let hint = match option.as_str() {
            "out" => "leave it out: the host reaches external networks through its own routes",
            "publish" => "leave it out; --in opens the host's ports to the tenant",
            "service" => "leave it out: only containers can be backends of a service",
            "ifname" => "leave it out: the firewall's rules depend on the interface's name",
            _ => "leave it out: the host gets only an address and the routes to the tenant",
        };
        return Err(Error::usage(format!("--{option} is not for the host")).with_hint(hint));
    }
    let is_plain = |address: &AddressSpec| match address {
        AddressSpec::Static(address) => address.gateway.is_none(),
        other => *other == AddressSpec::Auto,
    };
    if !request.addresses.iter().all(is_plain) {
        return Err(Error::usage(
            "the host needs an address of the network, without a gateway or DHCP",
        )
        .with_hint("leave the address out, or specify one such as 10.0.0.5/24"));
    }
    request.ifname = Some(name);
    request.own_routes = true;
    Ok(())
}

/// The first option that is set and is not among [`ALLOWED_OPTIONS`].
fn find_unsupported_option(config: &AttachLinkOptions) -> Result<Option<String>> {
    let fields = serde_json::to_value(config).or_fail_with(|| "cannot read the options".into())?;
    let is_set = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(values) => !values.is_empty(),
        _ => true,
    };
    let command = AttachLinkOptions::augment_args(Command::new("attach"));
    let all = command.get_arguments();
    let set = all.filter(|arg| is_set(&fields[arg.get_id().as_str()]));
    let mut names = set.filter_map(clap::Arg::get_long);
    Ok(names
        .find(|name| !ALLOWED_OPTIONS.contains(name))
        .map(Into::into))
}

/// Refuses a network in which neighbours would reach the host past the router, and so past its list.
pub(super) fn reject_layer2_network(name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    if !spec.layer2 {
        return Ok(());
    }
    Err(Error::usage(format!(
        "network `{name}` has --layer2, where no access list could protect the host"
    ))
    .with_hint("attach the host to a routed network of the same tenant, from which it reaches this one too"))
}

/// Refuses a second link into one tenant: the router drops an answer that leaves by another link than its address has.
pub(super) fn reject_second_tenant_link(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> Result<()> {
    let first = others.iter().find(|other| other.tenant == record.tenant);
    let Some((first, tenant)) = first.zip(record.tenant.as_ref()) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "the host already routes the networks of tenant `{tenant}`, as a member of `{}`",
        first.link_label()
    ))
    .with_hint(format!(
        "to change its network, first run: netpipe detach host {}",
        first.owner.ifname
    )))
}

/// Refuses subnets that the host already routes. Returns a warning for each other subnet of the tenant that stays out
/// of its reach for that reason.
pub(crate) fn check_subnets_against_host_routes(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Vec<String>> {
    let reached = host_member::compare::list_destinations_used_by_host(ctx, record)?;
    let obstacle = |subnet| {
        let found = reached.iter().find(|(to, _)| subnets_overlap(*to, subnet));
        found.map(|(_, what)| what)
    };
    for own in &record.addresses {
        let subnet = names::build_ip_network(own.network(), own.prefix());
        if let Some(what) = obstacle(subnet) {
            return Err(Error::conflict(format!(
                "the host already routes subnet {subnet}, which overlaps {what}"
            ))
            .with_hint(
                "attach it to a network with another subnet, or publish the ports that it needs",
            ));
        }
    }
    let routes = lookup::read_managed_networks(ctx)?.host_routes_to_tenant_subnets(record, 0);
    let warnings = routes.into_iter().filter_map(|route| {
        let to = route.to;
        let what = obstacle(route.to)?;
        Some(format!(
            "the host gets no route to the tenant's subnet {to}, which overlaps {what}"
        ))
    });
    Ok(warnings.collect())
}

#[cfg(test)]
mod tests {
    use super::find_unsupported_option;
    use netpipe_spec::option_samples;

    #[test]
    fn only_the_listed_options_fit() {
        for (line, option) in [
            ("net:shop --in none --mtu 1400 --alias gpu --replace", None),
            ("net:shop --out none", Some("out")),
            ("net:shop --default-route", Some("default-route")),
            ("net:shop --sysctl net.ipv4.ip_forward=1", Some("sysctl")),
        ] {
            let found =
                find_unsupported_option(&option_samples::parse_attach_args(line).options).unwrap();
            assert_eq!(found.as_deref(), option, "{line}");
        }
    }
}
