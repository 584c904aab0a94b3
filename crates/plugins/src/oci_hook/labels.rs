//! Parses the labels with which a container requests links from the OCI hook, and turns them into
//! attach requests.
//!
//! Each line of `netpipe.attach` has the arguments of one `netpipe attach` command. The CDI device
//! `netpipe/net=lan` counts as the line `net:lan auto`, unless `netpipe.address` supplies the
//! address. The services and ports in the labels, the *offer*, are divided among the links: each
//! takes the *share* that suits its network.

use std::collections::BTreeMap;

use clap::{Args, FromArgMatches};

use crate::options::{CLI_ONLY_OPTIONS, cli_only_option_error};
use netpipe_attach::services::service_labels::{self, OtherContainerLink};
use netpipe_attach::{attach, engine_host, multihomed};
use netpipe_base::{Error, Result, non_comment_lines};
use netpipe_containers::StartingContainer;
use netpipe_context::Context;
use netpipe_spec::labels::{
    ADDRESS_LABEL, ATTACH_LABEL, PUBLISH_LABEL, check_known_name_and_bool_value, is_netpipe_label,
    prefix_error_with_label,
};
use netpipe_spec::options::format_clap_error;
use netpipe_spec::{
    AccessLists, AddressSpec, AttachLinkArgs, AttachLinkOptions, AttachRequest, ContainerLabels,
    LinkArg, NetworkName, NetworkSpec, PortMapping, ServiceExposureLabels, StaticAddress, Target,
};
use netpipe_tenants::ipam::network;

const MAX_ATTACH_LINES: usize = 64;
const MAX_LABEL_BYTES: usize = 64 << 10;

/// A container's parsed netpipe labels. Their text is untrusted.
pub(super) struct OciHookLabels<'l> {
    /// The lines of `netpipe.attach` that are not comments, each with its line number.
    lines: Vec<(usize, &'l str)>,
    /// The addresses in `netpipe.address`, for the networks that the container's devices select.
    addresses: Vec<StaticAddress>,
    pub offer: ServiceExposureLabels,
    pub lists: AccessLists,
}

impl<'l> OciHookLabels<'l> {
    pub fn parse(labels: &'l BTreeMap<String, String>) -> Result<Self> {
        let ContainerLabels { lists, service_exposure: offer, .. } = ContainerLabels::parse(labels);
        let lists = lists?;
        for (name, value) in labels.iter().filter(|(name, _)| is_netpipe_label(name)) {
            check_known_name_and_bool_value(name, value)?;
            if value.len() > MAX_LABEL_BYTES {
                return Err(Error::usage(format!("label {name}: it is longer than 64 KiB")));
            }
        }

        let trimmed_label = |name: &str| labels.get(name).map_or("", |value| value.trim());
        let attach_text = labels.get(ATTACH_LABEL).map_or("", String::as_str);
        let lines: Vec<_> = non_comment_lines(attach_text).collect();
        if lines.len() > MAX_ATTACH_LINES {
            return Err(Error::usage(format!(
                "label {ATTACH_LABEL}: more than {MAX_ATTACH_LINES} lines"
            )));
        }

        let addresses: Result<_> = trimmed_label(ADDRESS_LABEL)
            .split([',', ' '])
            .filter(|word| !word.is_empty())
            .map(|word| word.parse::<StaticAddress>())
            .collect();
        Ok(Self {
            lines,
            lists,
            offer: offer?,
            addresses: addresses.map_err(|error| prefix_error_with_label(ADDRESS_LABEL, error))?,
        })
    }

    /// Returns whether the labels need a link: they have an attach line, an address or a port.
    pub fn has_link_requests(&self) -> bool {
        !self.lines.is_empty() || !self.addresses.is_empty() || !self.offer.ports.is_empty()
    }

    pub fn build_attach_requests(
        &self,
        ctx: &Context,
        target: &Target,
    ) -> Result<Vec<AttachRequest>> {
        let mut requests = Vec::with_capacity(self.lines.len());
        for (number, line) in &self.lines {
            let mut request = parse_label_as_attach_args(line)
                .and_then(|args| attach::build_request(ctx, target.clone(), args))
                .map_err(|error| {
                    prefix_error_with_label(&format!("{ATTACH_LABEL}, line {number}"), error)
                })?;
            // The record keeps the line, to recognise the link at the container's next start.
            request.at_start = Some((*line).to_owned());
            requests.push(request);
        }
        Ok(requests)
    }

    /// Builds one attach request for each network that the container selects with `--device`.
    ///
    /// Each address in `netpipe.address` goes to the first network that contains it. An address
    /// that fits no network is an error.
    pub fn build_device_network_requests(
        &self,
        ctx: &Context,
        target: &Target,
        networks: &[String],
    ) -> Result<Vec<AttachRequest>> {
        let mut unassigned_addresses = self.addresses.clone();
        let mut requests = Vec::with_capacity(networks.len());
        for name in networks {
            let name: NetworkName = name.parse()?;
            let spec = network::find(ctx, &name)?;
            let subnets = spec.map_or_default(|spec| spec.subnets);
            let is_in_network = |address: &StaticAddress| {
                // If the container selects a single network, and it has no subnets, accept any
                // address. A network that does not exist is rejected later.
                let accepts_any = subnets.is_empty() && networks.len() == 1;
                accepts_any || subnets.iter().any(|subnet| subnet.contains(address.ip.ip()))
            };
            let addresses: Vec<_> =
                unassigned_addresses.extract_if(.., |address| is_in_network(address)).collect();

            requests.push(build_network_request(ctx, target, name, addresses)?);
        }

        match unassigned_addresses.first() {
            None => Ok(requests),
            Some(address) => Err(prefix_error_with_label(
                ADDRESS_LABEL,
                Error::usage(format!(
                    "`{address}` is in none of the networks that the container's devices select"
                ))
                .with_hint("pass `--device netpipe/net=NETWORK`"),
            )),
        }
    }
}

fn build_network_request(
    ctx: &Context,
    target: &Target,
    name: NetworkName,
    addresses: Vec<StaticAddress>,
) -> Result<AttachRequest> {
    let mut address_text = "auto".to_owned();
    let mut address_args = vec![AddressSpec::Auto];
    if !addresses.is_empty() {
        let texts: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        address_text = texts.join(" ");
        address_args = addresses.into_iter().map(AddressSpec::Static).collect();
    }

    // Store the equivalent `netpipe.attach` line in the record, to recognise the link at the next
    // start.
    let line = format!("net:{name} {address_text}");
    let args = AttachLinkArgs {
        link: LinkArg::Network(name),
        addresses: address_args,
        options: AttachLinkOptions::default(),
    };
    let mut request = attach::build_request(ctx, target.clone(), args)?;
    request.at_start = Some(line);
    Ok(request)
}

/// Distributes the services and ports in the container's labels over its attach requests. Fails if
/// a port fits no link, unless a Docker network may still take it.
pub(super) fn add_services_and_ports_to_requests(
    ctx: &Context,
    offer: &ServiceExposureLabels,
    starting: &StartingContainer,
    requests: &mut [AttachRequest],
) -> Result<()> {
    let has_services_to_assign = !offer.services.is_empty() && !requests.is_empty();
    if offer.ports.is_empty() && !has_services_to_assign {
        return Ok(());
    }

    // A container with several links needs extra routes, so that replies from a published port
    // leave through the link on which the request arrived.
    let is_multihomed = requests.len() > 1 || starting.container.networks > 0;
    let mut served_links = list_links_from_engine(ctx, starting)?;
    let mut new_links = order_links_for_service_assignment(ctx, requests)?;
    for link in &mut new_links {
        link.assign_fitting_services_and_ports(offer, &served_links, is_multihomed)?;
        served_links.push(OtherContainerLink::from_request(link.request, &link.network));
    }

    // A container with Docker's embedded DNS server is on a user-defined network. Docker connects
    // those after the hook, and netpipe's driver then assigns the remaining services and ports.
    if starting.uses_docker_dns && may_docker_connect_a_link(ctx)? {
        return Ok(());
    }

    // No further link will be added, so a service or port that no link has taken is an error.
    let unassigned = service_labels::find_unassigned_services_and_ports(offer, &served_links);
    if !unassigned.services.is_empty()
        && let Some(link) = new_links.first_mut()
    {
        // No link can be a backend. Assign the services anyway, so that the attach fails with the
        // reason.
        link.request.services = unassigned.services;
    } else if !unassigned.ports.is_empty() {
        return Err(no_link_for_ports_error());
    }
    Ok(())
}

/// Returns whether Docker has a network of netpipe's that might take services and ports. The mirror
/// of a network that is still without a tenant or NAT takes none.
fn may_docker_connect_a_link(ctx: &Context) -> Result<bool> {
    let registry = ctx.registry()?;
    for docker in registry.docker_networks()? {
        let Some(name) = docker.mirrored_unmanaged_network_name() else {
            return Ok(true);
        };
        if registry.network(&name)?.is_some_and(|spec| spec.is_managed()) {
            return Ok(true);
        }
    }
    Ok(false)
}

struct NewLink<'a> {
    request: &'a mut AttachRequest,
    network: NetworkSpec,
}

impl NewLink<'_> {
    /// Takes the services and ports of `offer` that fit this link's network, and that none of
    /// `served_links` has.
    fn assign_fitting_services_and_ports(
        &mut self,
        offer: &ServiceExposureLabels,
        served_links: &[OtherContainerLink],
        is_multihomed: bool,
    ) -> Result<()> {
        let share =
            service_labels::select_label_services_and_ports(offer, &self.network, served_links);
        // The label's services do not override a `--service` option on this link, or a backend that
        // another of the container's links already provides for this network.
        if self.request.services.is_empty()
            && !served_links.iter().any(|link| link.is_backend_in(&self.network))
        {
            self.request.services = share.services;
        }
        if share.ports.is_empty() {
            return Ok(());
        }

        self.request.publish.extend(share.ports);
        PortMapping::validate_list(&self.request.publish)
            .map_err(|error| prefix_error_with_label(PUBLISH_LABEL, error))?;
        // A link that publishes ports without being a backend gets the routes for its replies here.
        if is_multihomed && self.request.services.is_empty() {
            multihomed::add_reply_routes_to_request(self.request, &self.network);
        }
        Ok(())
    }
}

/// Returns the links that the engine has already given to the container through netpipe.
fn list_links_from_engine(
    ctx: &Context,
    starting: &StartingContainer,
) -> Result<Vec<OtherContainerLink>> {
    let target: Target = starting.container.name.parse()?;
    let container_start_timeout = None;
    let resolved_target = ctx.resolve_target(&target, container_start_timeout)?;
    let records =
        service_labels::list_engine_attachments_in_netns(ctx, resolved_target.netns.cookie()?)?;
    OtherContainerLink::from_records(ctx, &records)
}

/// Pairs each request with its network, in the order in which the links get to take the labels'
/// services and ports.
fn order_links_for_service_assignment<'a>(
    ctx: &Context,
    requests: &'a mut [AttachRequest],
) -> Result<Vec<NewLink<'a>>> {
    let mut links = Vec::with_capacity(requests.len());
    // The last request gets the default route, so among equals it is preferred for the ports.
    for request in requests.iter_mut().rev() {
        let (_, network) = engine_host::load_ipam_network_for_request(ctx, request)?;
        links.push(NewLink { request, network });
    }

    // Requests with `--service` come first, because that option overrides the label within its
    // tenant.
    links.sort_by_key(|link| {
        let has_service_option = !link.request.services.is_empty();
        std::cmp::Reverse((has_service_option, link.network.has_outbound_nat()))
    });
    Ok(links)
}

fn no_link_for_ports_error() -> Error {
    let error = Error::usage("none of the container's links can publish ports").with_hint(
        "pass `--network NETWORK` or `--device netpipe/net=NETWORK`, for a network with \
             --nat, or with --tenant and without --internal",
    );
    prefix_error_with_label(PUBLISH_LABEL, error)
}

/// Parses one line of `netpipe.attach`, which has the arguments of `netpipe attach` after the
/// target. Global options, such as `--state-dir`, are not accepted.
fn parse_label_as_attach_args(line: &str) -> Result<AttachLinkArgs> {
    const ATTACH_SYNTAX_HINT: &str =
        "write LINK ADDRESS… as for `netpipe attach`, such as br0 10.0.0.5/24";
    let syntax_error = |message: &str| Error::usage(message).with_hint(ATTACH_SYNTAX_HINT);

    let args = shlex::split(line).ok_or_else(|| syntax_error("a quote is not closed"))?;
    let mut keys = args.iter().filter_map(|arg| arg.strip_prefix("--")?.split('=').next());
    if let Some(key) = keys.find(|key| CLI_ONLY_OPTIONS.contains(key)) {
        return Err(cli_only_option_error(key).with_hint(ATTACH_SYNTAX_HINT));
    }

    let command = clap::Command::new("netpipe").no_binary_name(true).disable_help_flag(true);
    AttachLinkArgs::augment_args(command)
        .try_get_matches_from(args)
        .and_then(|matches| AttachLinkArgs::from_arg_matches(&matches))
        .map_err(|error| syntax_error(&format_clap_error(&error)))
}

#[cfg(test)]
mod properties;
