//! `netpipe hook`

use std::collections::BTreeMap;
use std::io::{IsTerminal, Read};
use std::rc::Rc;
use std::time::Duration;

use clap::{ArgMatches, Args, FromArgMatches};

use super::attach::{self, Attach};
use super::help::mistake;
use super::output::Output;
use super::{Global, finish};
use crate::error::{Context as _, Error, Kind, Result};
use crate::ops::attachment::at_start;
use crate::ops::ipam::network;
use crate::ops::setup::runtime::HOOK_TIMEOUT;
use crate::ops::{Context, dns};
use crate::resolve::Starting;
use crate::resolve::starting::{CALLED_BY_ENGINES, LONGEST};
use crate::spec::{Attachment, NetworkName, Service, StaticAddress, Target, near_miss, shown};
use crate::sys::signal::Interrupt;
use crate::sys::syslog;

const ATTACH: &str = "netpipe.attach";
const ADDRESS: &str = "netpipe.address";
const OPTIONAL: &str = "netpipe.optional";
const DNS: &str = dns::LABEL;
const LABELS: [&str; 5] = [ATTACH, ADDRESS, OPTIONAL, DNS, Service::LABEL];

/// The most lines of `netpipe.attach`, and the most bytes of a label.
const MOST_LINES: usize = 64;
const LONGEST_LABEL: usize = 64 << 10;

/// How long all of it may take: less than engines wait for a hook, whose message is lost if they end
/// it.
const LIMIT: u32 = HOOK_TIMEOUT - 10;

/// How long the runtime may take to write the state.
const PATIENCE: Duration = Duration::from_secs(5);

/// Connect a container that is just starting; container engines call this
///
/// An OCI hook for the stage createRuntime: it reads the state of the container from standard input
/// and connects it before its first instruction. `netpipe setup` registers it with the engines. The
/// container asks for its links by devices, labels or annotations; what was attached by hand is
/// connected again. If a link cannot be made, the container does not start.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Labels (Docker) or annotations (Podman) of the container:
  netpipe.attach    LINK ADDRESS… and options as for `netpipe attach`, one link a line; lines
                    that start with # are comments
  netpipe.address   the address in the network of a device netpipe/net=NETWORK
  netpipe.optional  true: start the container even if it cannot be connected
  netpipe.service   the services that the container has, for other hosts: NAME:PORT
  netpipe.dns       false: leave its DNS servers as they are. Otherwise it asks the agent first, if
                    the bridge has an address, and unless it was given servers of its own

Examples:
  docker run --device netpipe/net=lan IMAGE
  docker run --device netpipe/net=label --label netpipe.attach='br0 10.0.0.5/24' IMAGE
  podman run --annotation netpipe.attach='br0 10.0.0.5/24' IMAGE")]
pub struct Hook {
    /// The network of the device that the container has
    network: Option<NetworkName>,
}

impl Hook {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        let interrupt = Interrupt::install()?;
        interrupt.end_after(LIMIT)?;
        let starting = Rc::new(Starting::read(&state(&interrupt)?)?);
        let is_optional = starting
            .labels
            .get(OPTIONAL)
            .is_some_and(|text| text.trim() == "true");
        // Nobody who starts a container that asks for nothing is to be told of netpipe's troubles.
        let asks = self.network.is_some()
            || !starting.devices.is_empty()
            || starting
                .labels
                .keys()
                .any(|name| name.starts_with("netpipe."));
        match self.work(global, out, interrupt, &starting) {
            Err(error) if is_optional || !asks => {
                warn(out, &starting, &error.to_string());
                Ok(())
            }
            Err(error) => Err(match error.kind() {
                Kind::Interrupted(libc::SIGALRM) => {
                    Error::failed(format!("its links were not made within {LIMIT} s"))
                }
                _ => error,
            }
            .hint(format!(
                "the label {OPTIONAL}=true starts the container without its links"
            ))),
            Ok(()) => Ok(()),
        }
    }

    fn work(
        self,
        global: &Global,
        out: &Output,
        interrupt: Interrupt,
        starting: &Rc<Starting>,
    ) -> Result<()> {
        let labels = Labels::of(&starting.labels)?;
        let mut ctx = global.context(interrupt)?;
        ctx.engine = Some(starting.engine(ctx.engine.take()));
        ctx.starting = Some(Rc::clone(starting));
        ctx.works_alone = true;
        finish(ctx, out, |ctx| {
            let done = self.attach_all(ctx, out, starting, &labels);
            let warnings = ctx.warnings();
            warnings.iter().for_each(|text| warn(out, starting, text));
            done
        })
    }

    fn attach_all(
        self,
        ctx: &Context,
        out: &Output,
        starting: &Starting,
        labels: &Labels<'_>,
    ) -> Result<()> {
        let mut networks = starting.devices.clone();
        networks.extend(self.network.map(|network| network.to_string()));
        networks.sort();
        networks.dedup();
        let target: Target = starting.container.name.parse()?;
        let mut requests = labels.attachments(ctx, &target)?;
        requests.extend(labels.in_networks(ctx, &target, &networks)?);
        if requests.is_empty() && starting.is_new && !ctx.registry()?.knows(&target)? {
            return Ok(());
        }
        let outcomes = at_start::attach_all(ctx, &target, requests)?;
        if starting
            .labels
            .get(DNS)
            .is_none_or(|text| text.trim() != "false")
        {
            let records: Vec<_> = outcomes.iter().map(|outcome| &outcome.record).collect();
            dns::prefer(ctx, starting, &records);
        }
        outcomes
            .iter()
            .for_each(|outcome| attach::line(outcome, out));
        Ok(())
    }
}

/// Warns in the system's log too: engines show what a hook says only if it fails.
fn warn(out: &Output, starting: &Starting, text: &str) {
    out.warn(text);
    let name = &starting.container.name;
    syslog::warn(&format!("container {name}: {text}"));
}

/// Reads what the runtime writes. Somebody who calls this by hand is told so at once.
fn state(interrupt: &Interrupt) -> Result<Vec<u8>> {
    let mut input = std::io::stdin().lock();
    let no_state = || Error::usage("there is no state of a container on standard input");
    if input.is_terminal() {
        return Err(no_state().hint(CALLED_BY_ENGINES));
    }
    let mut state = Vec::new();
    let mut part = [0; 16 << 10];
    loop {
        if !interrupt.wait_for(&input, PATIENCE)? {
            return Err(no_state().hint(CALLED_BY_ENGINES));
        }
        let length = input
            .read(&mut part)
            .or_failed(|| "cannot read the state".into())?;
        state.extend_from_slice(&part[..length]);
        if length == 0 {
            return Ok(state);
        }
        if state.len() as u64 > LONGEST {
            return Err(Error::usage("the state is longer than 16 MiB").hint(CALLED_BY_ENGINES));
        }
    }
}

/// The labels of a container that are for netpipe. They are anybody's text.
struct Labels<'l> {
    lines: Vec<(usize, &'l str)>,
    addresses: Vec<StaticAddress>,
}

impl<'l> Labels<'l> {
    fn of(all: &'l BTreeMap<String, String>) -> Result<Self> {
        for (name, value) in all.iter().filter(|(name, _)| name.starts_with("netpipe.")) {
            if !LABELS.contains(&name.as_str()) {
                let error = Error::usage(format!("netpipe knows no label `{}`", shown(name)));
                let near = near_miss(name, LABELS).unwrap_or(ATTACH);
                return Err(error.hint(format!("did you mean `{near}`?")));
            }
            if value.len() > LONGEST_LABEL {
                return Err(Error::usage(format!(
                    "label {name}: it is longer than 64 KiB"
                )));
            }
        }
        let text = |name: &str| all.get(name).map_or("", |value| value.trim());
        for name in [OPTIONAL, DNS] {
            if !["", "true", "false"].contains(&text(name)) {
                let why = format!("label {name}: `{}` is not true or false", shown(text(name)));
                return Err(Error::usage(why));
            }
        }
        if let Some(services) = all.get(Service::LABEL) {
            Service::all(services).map_err(|error| in_label(Service::LABEL, error))?;
        }
        let attach = all.get(ATTACH).map_or("", String::as_str);
        let lines = (1..).zip(attach.lines().map(str::trim));
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let lines: Vec<_> = lines.collect();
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
            addresses: addresses.map_err(|error| in_label(ADDRESS, error))?,
        })
    }

    fn attachments(&self, ctx: &Context, target: &Target) -> Result<Vec<Attachment>> {
        let lines = self.lines.iter();
        let requests = lines.map(|(number, line)| {
            let request = parse(target, line).and_then(|attach| attach.request(ctx));
            let mut request =
                request.map_err(|error| in_label(&format!("{ATTACH}, line {number}"), error))?;
            request.at_start = Some((*line).to_owned());
            Ok(request)
        });
        requests.collect()
    }

    /// An address in each network that the container has a device of.
    fn in_networks(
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
            let own = own.iter().map(|address| address.to_string());
            let addresses = own.reduce(|all, one| format!("{all} {one}"));
            let line = format!("net:{name} {}", addresses.as_deref().unwrap_or("auto"));
            let mut request = parse(target, &line)?.request(ctx)?;
            request.at_start = Some(line);
            requests.push(request);
        }
        match left.first() {
            None => Ok(requests),
            Some(address) => Err(in_label(
                ADDRESS,
                Error::usage(format!(
                    "`{address}` is in no network that the container has a device of"
                ))
                .hint("give it `--device netpipe/net=NETWORK`"),
            )),
        }
    }
}

fn in_label(label: &str, error: Error) -> Error {
    error.while_doing(&format!("label {label}"))
}

/// Parses the words of `netpipe attach` after the target. Options of the whole program, such as
/// --state-dir, are not among them.
fn parse(target: &Target, line: &str) -> Result<Attach> {
    const HINT: &str = "write LINK ADDRESS… as for `netpipe attach`, such as br0 10.0.0.5/24";
    let refuse = |why: &str| Error::usage(why).hint(HINT);
    let words = shlex::split(line).ok_or_else(|| refuse("a quote is not closed"))?;
    let grammar = clap::Command::new("netpipe")
        .no_binary_name(true)
        .disable_help_flag(true);
    let words = std::iter::once(target.to_string()).chain(words);
    let parsed: std::result::Result<ArgMatches, _> =
        Attach::augment_args(grammar).try_get_matches_from(words);
    let parsed = parsed.and_then(|found| Attach::from_arg_matches(&found));
    let attach = parsed.map_err(|error| refuse(&mistake(&error)))?;
    attach.for_start().map_err(|error| error.hint(HINT))
}
