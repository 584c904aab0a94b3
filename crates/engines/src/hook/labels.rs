//! The labels by which a container asks for its links.

use std::collections::BTreeMap;

use clap::{Args, FromArgMatches};

use crate::options::{OF_COMMANDS, only_for_commands};
use netpipe_attach::services::offer::{self, Other};
use netpipe_attach::{attach, engine_host, multihomed};
use netpipe_base::{Error, Result, command_lines};
use netpipe_containers::Starting;
use netpipe_context::Context;
use netpipe_spec::labels::{ADDRESS, ATTACH, PUBLISH, check_label, in_label, is_netpipes};
use netpipe_spec::options::mistake;
use netpipe_spec::{
    AddressSpec, AttachArgs, Attachment, ContainerLabels, LinkArg, LinkConfig, Lists, NetworkName,
    Publish, ServicesAndPorts, StaticAddress, Target,
};
use netpipe_tenants::ipam::network;

/// The most lines of `netpipe.attach`, and the most bytes of a label.
const MOST_LINES: usize = 64;
const LONGEST_LABEL: usize = 64 << 10;

/// The labels of a container that are for netpipe. Their text is untrusted.
pub(super) struct Labels<'l> {
    lines: Vec<(usize, &'l str)>,
    addresses: Vec<StaticAddress>,
    pub offer: ServicesAndPorts,
    pub lists: Lists,
}

impl<'l> Labels<'l> {
    pub fn of(all: &'l BTreeMap<String, String>) -> Result<Self> {
        let ContainerLabels { lists, offer, .. } = ContainerLabels::parse(all);
        let lists = lists?;
        for (name, value) in all.iter().filter(|(name, _)| is_netpipes(name)) {
            check_label(name, value)?;
            if value.len() > LONGEST_LABEL {
                return Err(Error::usage(format!(
                    "label {name}: it is longer than 64 KiB"
                )));
            }
        }
        let text = |name: &str| all.get(name).map_or("", |value| value.trim());
        let attach = all.get(ATTACH).map_or("", String::as_str);
        let lines: Vec<_> = command_lines(attach).collect();
        if lines.len() > MOST_LINES {
            return Err(Error::usage(format!(
                "label {ATTACH}: more than {MOST_LINES} lines"
            )));
        }
        let addresses = text(ADDRESS)
            .split([',', ' '])
            .filter(|word| !word.is_empty());
        let addresses = addresses.map(|word| word.parse::<StaticAddress>());
        let addresses: Result<_> = addresses.collect();
        Ok(Self {
            lines,
            lists,
            offer: offer?,
            addresses: addresses.map_err(|error| in_label(ADDRESS, error))?,
        })
    }

    pub fn ask_for_links(&self) -> bool {
        !self.lines.is_empty() || !self.addresses.is_empty() || !self.offer.ports.is_empty()
    }

    pub fn attachments(&self, ctx: &Context, target: &Target) -> Result<Vec<Attachment>> {
        let lines = self.lines.iter();
        let requests = lines.map(|(number, line)| {
            let request = parse(line).and_then(|args| attach::request(ctx, target.clone(), args));
            let mut request =
                request.map_err(|error| in_label(&format!("{ATTACH}, line {number}"), error))?;
            request.at_start = Some((*line).to_owned());
            Ok(request)
        });
        requests.collect()
    }

    /// An address in each network that the container has a device of.
    pub fn in_networks(
        &self,
        ctx: &Context,
        target: &Target,
        networks: &[String],
    ) -> Result<Vec<Attachment>> {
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
            let args = AttachArgs {
                link: LinkArg::Network(name),
                addresses: match own.is_empty() {
                    true => vec![AddressSpec::Auto],
                    false => own.into_iter().map(AddressSpec::Static).collect(),
                },
                options: LinkConfig::default(),
            };
            let mut request = attach::request(ctx, target.clone(), args)?;
            request.at_start = Some(line);
            requests.push(request);
        }
        match left.first() {
            None => Ok(requests),
            Some(address) => Err(in_label(
                ADDRESS,
                Error::usage(format!(
                    "`{address}` is in none of the networks that the container's devices select"
                ))
                .hint("pass `--device netpipe/net=NETWORK`"),
            )),
        }
    }
}

/// Gives the requests for served networks the container's services and ports.
pub(super) fn add_offer(
    ctx: &Context,
    offer: &ServicesAndPorts,
    starting: &Starting,
    requests: &mut [Attachment],
) -> Result<()> {
    if offer.ports.is_empty() && (offer.services.is_empty() || requests.is_empty()) {
        return Ok(());
    }
    let has_several = requests.len() > 1 || starting.container.networks > 0;
    let target: Target = starting.container.name.parse()?;
    let place = ctx.place(&target, None)?;
    let mut others = Other::of_records(ctx, &offer::connected(ctx, place.netns.cookie()?)?)?;
    let mut links = Vec::with_capacity(requests.len());
    // The last request gets the default route, so it is preferred for the ports.
    for request in requests.iter_mut().rev() {
        let (_, network) = engine_host::network_of(ctx, request)?;
        links.push((request, network));
    }
    // A line with --service takes the place of the label in its tenant.
    links.sort_by_key(|(request, network)| (request.services.is_empty(), !network.has_way_out()));
    for (request, network) in &mut links {
        let own = offer::share(offer, network, &others);
        if request.services.is_empty() && !others.iter().any(|it| it.is_backend_in(network)) {
            request.services = own.services;
        }
        if !own.ports.is_empty() {
            request.publish.extend(own.ports);
            Publish::check_all(&request.publish).map_err(|error| in_label(PUBLISH, error))?;
            if has_several && request.services.is_empty() {
                multihomed::answer_by_own_link(request, network);
            }
        }
        others.push(Other::of_request(request, network));
    }
    // Docker connects its networks after the hook, and netpipe's driver then takes what is left.
    if starting.gets_dockers_server && !ctx.registry()?.docker_networks()?.is_empty() {
        return Ok(());
    }
    let left = offer::left(offer, &others);
    if let Some((request, _)) = links.first_mut().filter(|_| !left.services.is_empty()) {
        // No link can be a backend. The attach then fails with an error that names the reason.
        request.services = left.services;
    } else if !left.ports.is_empty() {
        let error = Error::usage("none of the container's links can publish ports").hint(
            "pass `--network NETWORK` or `--device netpipe/net=NETWORK`, for a network with \
                 --nat, or with --tenant and without --internal",
        );
        return Err(in_label(PUBLISH, error));
    }
    Ok(())
}

/// Parses a line, which has the words of `netpipe attach` after the target. Global options, such as
/// --state-dir, are not among them.
fn parse(line: &str) -> Result<AttachArgs> {
    const HINT: &str = "write LINK ADDRESS… as for `netpipe attach`, such as br0 10.0.0.5/24";
    let refuse = |why: &str| Error::usage(why).hint(HINT);
    let words = shlex::split(line).ok_or_else(|| refuse("a quote is not closed"))?;
    let mut keys = words
        .iter()
        .filter_map(|word| word.strip_prefix("--")?.split('=').next());
    if let Some(key) = keys.find(|key| OF_COMMANDS.contains(key)) {
        return Err(only_for_commands(key).hint(HINT));
    }
    let grammar = clap::Command::new("netpipe")
        .no_binary_name(true)
        .disable_help_flag(true);
    let parsed = AttachArgs::augment_args(grammar).try_get_matches_from(words);
    let parsed = parsed.and_then(|found| AttachArgs::from_arg_matches(&found));
    parsed.map_err(|error| refuse(&mistake(&error)))
}

#[cfg(test)]
mod properties;
