//! The labels by which a container asks for its links.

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
    LinkArg, NetworkName, PortMapping, ServicesAndPorts, StaticAddress, Target,
};
use netpipe_tenants::ipam::network;

/// The most lines of `netpipe.attach`, and the most bytes of a label.
const MAX_ATTACH_LINES: usize = 64;
const MAX_LABEL_BYTES: usize = 64 << 10;

/// The labels of a container that are for netpipe. Their text is untrusted.
pub(super) struct OciHookLabels<'l> {
    lines: Vec<(usize, &'l str)>,
    addresses: Vec<StaticAddress>,
    pub offer: ServicesAndPorts,
    pub lists: AccessLists,
}

impl<'l> OciHookLabels<'l> {
    pub fn parse(all: &'l BTreeMap<String, String>) -> Result<Self> {
        let ContainerLabels { lists, offer, .. } = ContainerLabels::parse(all);
        let lists = lists?;
        for (name, value) in all.iter().filter(|(name, _)| is_netpipe_label(name)) {
            check_known_name_and_bool_value(name, value)?;
            if value.len() > MAX_LABEL_BYTES {
                return Err(Error::usage(format!(
                    "label {name}: it is longer than 64 KiB"
                )));
            }
        }
        let text = |name: &str| all.get(name).map_or("", |value| value.trim());
        let attach = all.get(ATTACH_LABEL).map_or("", String::as_str);
        let lines: Vec<_> = non_comment_lines(attach).collect();
        if lines.len() > MAX_ATTACH_LINES {
            return Err(Error::usage(format!(
                "label {ATTACH_LABEL}: more than {MAX_ATTACH_LINES} lines"
            )));
        }
        let addresses = text(ADDRESS_LABEL)
            .split([',', ' '])
            .filter(|word| !word.is_empty());
        let addresses = addresses.map(|word| word.parse::<StaticAddress>());
        let addresses: Result<_> = addresses.collect();
        Ok(Self {
            lines,
            lists,
            offer: offer?,
            addresses: addresses.map_err(|error| prefix_error_with_label(ADDRESS_LABEL, error))?,
        })
    }

    pub fn has_link_requests(&self) -> bool {
        !self.lines.is_empty() || !self.addresses.is_empty() || !self.offer.ports.is_empty()
    }

    pub fn build_attach_requests(
        &self,
        ctx: &Context,
        target: &Target,
    ) -> Result<Vec<AttachRequest>> {
        let lines = self.lines.iter();
        let requests = lines.map(|(number, line)| {
            let request = parse_label_as_attach_args(line)
                .and_then(|args| attach::build_request(ctx, target.clone(), args));
            let mut request = request.map_err(|error| {
                prefix_error_with_label(&format!("{ATTACH_LABEL}, line {number}"), error)
            })?;
            request.at_start = Some((*line).to_owned());
            Ok(request)
        });
        requests.collect()
    }

    /// An address in each network that the container has a device of.
    pub fn build_device_network_requests(
        &self,
        ctx: &Context,
        target: &Target,
        networks: &[String],
    ) -> Result<Vec<AttachRequest>> {
        let mut left = self.addresses.clone();
        let mut requests = Vec::with_capacity(networks.len());
        for name in networks {
            let name: NetworkName = name.parse()?;
            let spec = network::find(ctx, &name)?;
            let subnets = spec.map_or_else(Vec::new, |spec| spec.subnets);
            let is_own = |address: &StaticAddress| {
                let mut all = subnets.iter();
                // A network without subnets takes any address; a missing one is refused later.
                let is_any = subnets.is_empty() && networks.len() == 1;
                is_any || all.any(|subnet| subnet.contains(address.ip.ip()))
            };
            let own: Vec<_> = left.extract_if(.., |address| is_own(address)).collect();
            // The record keeps the equivalent line of the label, to recognise the link at the next start.
            let texts = own.iter().map(ToString::to_string);
            let texts = texts.reduce(|all, one| format!("{all} {one}"));
            let line = format!("net:{name} {}", texts.as_deref().unwrap_or("auto"));
            let args = AttachLinkArgs {
                link: LinkArg::Network(name),
                addresses: if own.is_empty() {
                    vec![AddressSpec::Auto]
                } else {
                    own.into_iter().map(AddressSpec::Static).collect()
                },
                options: AttachLinkOptions::default(),
            };
            let mut request = attach::build_request(ctx, target.clone(), args)?;
            request.at_start = Some(line);
            requests.push(request);
        }
        match left.first() {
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

/// Gives the requests for served networks the container's services and ports.
pub(super) fn add_services_and_ports_to_requests(
    ctx: &Context,
    offer: &ServicesAndPorts,
    starting: &StartingContainer,
    requests: &mut [AttachRequest],
) -> Result<()> {
    if offer.ports.is_empty() && (offer.services.is_empty() || requests.is_empty()) {
        return Ok(());
    }
    let has_several = requests.len() > 1 || starting.container.networks > 0;
    let target: Target = starting.container.name.parse()?;
    let place = ctx.resolve_target(&target, None)?;
    let mut others = OtherContainerLink::from_records(
        ctx,
        &service_labels::list_engine_attachments_in_netns(ctx, place.netns.cookie()?)?,
    )?;
    let mut links = Vec::with_capacity(requests.len());
    // The last request gets the default route, so it is preferred for the ports.
    for request in requests.iter_mut().rev() {
        let (_, network) = engine_host::load_ipam_network_for_request(ctx, request)?;
        links.push((request, network));
    }
    // A line with --service takes the place of the label in its tenant.
    links.sort_by_key(|(request, network)| {
        (request.services.is_empty(), !network.has_outbound_nat())
    });
    for (request, network) in &mut links {
        let own = service_labels::select_for_link(offer, network, &others);
        if request.services.is_empty() && !others.iter().any(|it| it.is_backend_in(network)) {
            request.services = own.services;
        }
        if !own.ports.is_empty() {
            request.publish.extend(own.ports);
            PortMapping::validate_list(&request.publish)
                .map_err(|error| prefix_error_with_label(PUBLISH_LABEL, error))?;
            if has_several && request.services.is_empty() {
                multihomed::add_reply_routes_to_request(request, network);
            }
        }
        others.push(OtherContainerLink::from_request(request, network));
    }
    // Docker connects its networks after the hook, and netpipe's driver then takes what is left.
    if starting.gets_dockers_server && !ctx.registry()?.docker_networks()?.is_empty() {
        return Ok(());
    }
    let left = service_labels::find_unassigned_services_and_ports(offer, &others);
    if let Some((request, _)) = links.first_mut().filter(|_| !left.services.is_empty()) {
        // No link can be a backend. The attach then fails with an error that names the reason.
        request.services = left.services;
    } else if !left.ports.is_empty() {
        let error = Error::usage("none of the container's links can publish ports").with_hint(
            "pass `--network NETWORK` or `--device netpipe/net=NETWORK`, for a network with \
                 --nat, or with --tenant and without --internal",
        );
        return Err(prefix_error_with_label(PUBLISH_LABEL, error));
    }
    Ok(())
}

/// Parses a line, which has the words of `netpipe attach` after the target. Global options, such as
/// --state-dir, are not among them.
fn parse_label_as_attach_args(line: &str) -> Result<AttachLinkArgs> {
    const ATTACH_SYNTAX_HINT: &str =
        "write LINK ADDRESS… as for `netpipe attach`, such as br0 10.0.0.5/24";
    let refuse = |why: &str| Error::usage(why).with_hint(ATTACH_SYNTAX_HINT);
    let words = shlex::split(line).ok_or_else(|| refuse("a quote is not closed"))?;
    let mut keys = words
        .iter()
        .filter_map(|word| word.strip_prefix("--")?.split('=').next());
    if let Some(key) = keys.find(|key| CLI_ONLY_OPTIONS.contains(key)) {
        return Err(cli_only_option_error(key).with_hint(ATTACH_SYNTAX_HINT));
    }
    let grammar = clap::Command::new("netpipe")
        .no_binary_name(true)
        .disable_help_flag(true);
    let parsed = AttachLinkArgs::augment_args(grammar).try_get_matches_from(words);
    let parsed = parsed.and_then(|found| AttachLinkArgs::from_arg_matches(&found));
    parsed.map_err(|error| refuse(&format_clap_error(&error)))
}

#[cfg(test)]
mod properties;
