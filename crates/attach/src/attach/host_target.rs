//! The checks for `netpipe attach host net:shop`, which connects the host itself to a network.
//!
//! The network must be a tenant's routed network. A mistake here would affect the whole machine, so
//! the host gets an address and routes to the tenant's subnets, but no default route, sysctl or
//! DHCP lease. A subnet that the host already routes is refused.

use clap::{Args as _, Command};
use serde_json::Value;

use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AddressSpec, AttachLinkOptions, AttachRequest, LinkKind, NetworkName, NetworkSpec, Target,
    subnets_overlap,
};
use netpipe_tenants::{host_member, lookup};

/// The options that are allowed when the target is the host. All other options are rejected,
/// including those added in future.
const ALLOWED_OPTIONS: [&str; 12] = [
    "in",
    "alias",
    "mac",
    "mtu",
    "network",
    "no-announce",
    "no-firewall",
    "no-in",
    "no-probe",
    "replace",
    "reserved",
    "subnet",
];

/// Returns the error for attaching the host to a link of `kind`. The user wants the host to reach
/// that link's containers, so the hints say how.
fn unsupported_link_error(kind: Option<LinkKind>) -> Error {
    let mut error = Error::usage(
        "the target is in the host's own network namespace, which can only join a tenant's routed \
         network",
    );
    if matches!(kind, None | Some(LinkKind::Macvlan | LinkKind::Ipvlan)) {
        error = error.with_hint(
            "to reach a container on a network interface, repeat its `attach` command with \
             --host-shim --exact",
        );
    }
    if kind.is_none_or(LinkKind::is_kind_with_veth_end_on_host) {
        error = error.with_hint(
            "to reach the containers of a bridge: `netpipe bridge add BRIDGE --address ADDRESS`",
        );
    }
    error.with_hint(
        "for a tenant's containers, specify `net:NAME`; otherwise specify the namespace of a \
         container",
    )
}

/// If the target is the host, rejects unsupported links and options, and sets the interface name.
pub fn validate_host_request_and_set_ifname(request: &mut AttachRequest) -> Result<()> {
    if request.target != Target::Host {
        return Ok(());
    }

    let routed_network = match request.link.kind {
        Some(LinkKind::Routed) => request.network.as_ref(),
        _ => None,
    };
    let Some(network) = routed_network else {
        return Err(unsupported_link_error(request.link.kind));
    };

    // `--ifname` is unsupported, but may repeat the name that the interface gets anyway.
    let name = names::host_member_ifname(network);
    if request.config.ifname.as_ref() == Some(&name) {
        request.config.ifname = None;
    }
    if let Some(option) = find_unsupported_option(&request.config)? {
        return Err(unsupported_option_error(&option));
    }
    reject_gateway_or_dhcp(request)?;

    request.ifname = Some(name);
    // No container engine is involved, but `engine_sets_routes` keeps the network's default route
    // off the host.
    request.engine_sets_routes = true;
    Ok(())
}

fn reject_gateway_or_dhcp(request: &AttachRequest) -> Result<()> {
    let is_allowed = |address: &AddressSpec| match address {
        AddressSpec::Static(address) => address.gateway.is_none(),
        other => *other == AddressSpec::Auto,
    };
    if request.addresses.iter().all(is_allowed) {
        return Ok(());
    }
    Err(Error::usage("the host needs an address of the network, without a gateway or DHCP")
        .with_hint("omit the address, or specify one such as 10.0.0.5/24"))
}

fn unsupported_option_error(option: &str) -> Error {
    let hint = match option {
        "out" => "omit it: the host reaches external networks through its own routes",
        "publish" => "omit it; --in opens the host's ports to the tenant",
        "service" => "omit it: only containers can be backends of a service",
        "ifname" => "omit it: the firewall's rules depend on the interface's name",
        _ => "omit it: the host gets only an address and the routes to the tenant",
    };
    Error::usage(format!("--{option} cannot be used when the target is the host")).with_hint(hint)
}

/// Returns the first option that is set and is not in [`ALLOWED_OPTIONS`].
///
/// Clap lists the options, and the JSON form of `config` gives each option's value by its field
/// name. So a new option is covered without a change here.
fn find_unsupported_option(config: &AttachLinkOptions) -> Result<Option<String>> {
    let fields = serde_json::to_value(config).or_fail_with(|| "cannot read the options".into())?;
    let is_set = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(values) => !values.is_empty(),
        _ => true,
    };

    let command = AttachLinkOptions::augment_args(Command::new("attach"));
    let unsupported = command
        .get_arguments()
        .filter(|arg| is_set(&fields[arg.get_id().as_str()]))
        .filter_map(clap::Arg::get_long)
        .find(|name| !ALLOWED_OPTIONS.contains(name));
    Ok(unsupported.map(Into::into))
}

/// Rejects a layer 2 network for the host: neighbours would reach the host without passing the
/// router, and so bypass the host's access list.
pub(super) fn reject_layer2_network(name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    if !spec.layer2 {
        return Ok(());
    }
    Err(Error::usage(format!(
        "network `{name}` has --layer2, where no access list could protect the host"
    ))
    .with_hint(
        "attach the host to a routed network of the same tenant, from which it reaches this one \
         too",
    ))
}

/// Rejects a second link from the host into the same tenant: the tenant's router drops a reply
/// whose source address belongs to the host's other link.
pub(super) fn reject_second_tenant_link(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> Result<()> {
    let Some(tenant) = &record.tenant else {
        return Ok(());
    };
    let Some(existing) = others.iter().find(|other| other.tenant == record.tenant) else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "the host already routes the networks of tenant `{tenant}`, as a member of `{}`",
        existing.link_name_for_display()
    ))
    .with_hint(format!(
        "to change its network, first run: {}",
        command!("netpipe detach host", existing.owner.ifname)
    )))
}

/// Fails if the host already routes a subnet of the attachment.
///
/// Returns a warning for each other subnet of the tenant that the host cannot reach because it
/// already routes an overlapping prefix.
pub(crate) fn check_subnets_against_host_routes(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Vec<String>> {
    let host_destinations = host_member::compare::list_destinations_used_by_host(ctx, record)?;
    let find_overlap = |subnet| {
        let overlapping =
            host_destinations.iter().find(|(destination, _)| subnets_overlap(*destination, subnet));
        overlapping.map(|(_, description)| description)
    };

    for address in &record.addresses {
        let subnet = names::build_ip_network(address.network(), address.prefix());
        if let Some(description) = find_overlap(subnet) {
            return Err(Error::conflict(format!(
                "the host already routes subnet {subnet}, which overlaps {description}"
            ))
            .with_hint(
                "attach it to a network with another subnet, or publish the ports that it needs",
            ));
        }
    }

    // Only the routes' destinations are used, so the link does not matter.
    let placeholder_link_index = 0;
    let routes = lookup::read_managed_networks(ctx)?
        .host_routes_to_tenant_subnets(record, placeholder_link_index);
    let mut warnings = Vec::new();
    for route in routes {
        let destination = route.to;
        if let Some(description) = find_overlap(destination) {
            warnings.push(format!(
                "the host gets no route to the tenant's subnet {destination}, which overlaps \
                     {description}"
            ));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::find_unsupported_option;
    use netpipe_spec::option_samples;

    #[test]
    fn options_outside_the_allow_list_are_reported() {
        for (line, option) in [
            ("net:shop --in none --mtu 1400 --alias gpu --replace", None),
            ("net:shop --out none", Some("out")),
            ("net:shop --default-route", Some("default-route")),
            ("net:shop --sysctl net.ipv4.ip_forward=1", Some("sysctl")),
        ] {
            let unsupported =
                find_unsupported_option(&option_samples::parse_attach_args(line).options).unwrap();
            assert_eq!(unsupported.as_deref(), option, "{line}");
        }
    }
}
