//! The OCI hook for the stage `createRuntime`: connects a container before its first instruction.

pub mod dns;
mod labels;

use std::io::{IsTerminal, Read};
use std::rc::Rc;
use std::time::Duration;

use crate::hook::dns::Listing;
use labels::Labels;
use netpipe_attach::access::note_unknown_labels;
use netpipe_attach::at_start;
use netpipe_attach::attach::Outcome;
use netpipe_attach::services::offer::connect_with_optional_ports;
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_containers::Starting;
use netpipe_containers::starting::{CALLED_BY_ENGINES, LONGEST};
use netpipe_context::{Context, HostOptions, Origin, Purpose, Warn};
use netpipe_host::setup::runtime::{HOOK_TIMEOUT, UNASKED};
use netpipe_spec::labels::{OPTIONAL, PUBLISH, asks_for_discovery, switch};
use netpipe_spec::{NetworkName, ServicesAndPorts, Target, shown};
use netpipe_sys::netns::PinnedProcess;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::syslog;

/// The hook's own deadline. It is shorter than the engine's, which would lose the error message.
const LIMIT: u32 = HOOK_TIMEOUT - 10;

/// How long the runtime may take to write the state.
const PATIENCE: Duration = Duration::from_secs(5);

/// Connects the container whose state is on standard input. `network` is that of the device which
/// brought the hook. An error fails the start.
pub fn run(
    host: &HostOptions,
    network: Option<&NetworkName>,
    warn: Warn<'_>,
) -> Result<Vec<Outcome>> {
    let interrupt = Interrupt::install()?;
    interrupt.end_after(LIMIT)?;
    let starting = Starting::read(&state(&interrupt)?)?;
    // Engines show a hook's output only if it fails.
    let warn = |text: &str| {
        warn(text);
        syslog::warn(&format!("container {}: {text}", starting.container.name));
    };
    let labels = Labels::of(&starting.container.labels);
    let has_lists = starting.container.labels.has_lists();
    // netpipe's failures must not stop a container that asks for no link. A mistake in its labels does.
    let asks = network.is_some()
        || has_lists
        || !starting.devices.is_empty()
        || labels.as_ref().ok().is_none_or(Labels::ask_for_links);
    let done = labels.and_then(|labels| {
        if starting.is_new {
            labels.lists.clone().if_meant()?;
        }
        let mut settings = host.settings()?;
        settings.engine = Some(starting.engine(settings.engine.take()));
        let ctx = settings.context(Purpose::RESTORE, interrupt)?;
        let mut starting = starting.clone();
        // If the store fails here, the attachment fails too and says why.
        let _ = leave_out_own_links(&ctx, &mut starting);
        let starting = Rc::new(starting);
        let ctx = ctx.for_origin(Origin::Hook(Rc::clone(&starting)));
        ctx.finish(&warn, |ctx| {
            ctx.patiently(|ctx| connect(ctx, &starting, &labels, network))
        })
    });
    let Err(error) = done else { return done };
    // Without its links, a container may still have other networks, or get recorded links from the agent.
    if has_lists && error.kind() == Kind::Usage {
        return Err(error);
    }
    let optional = starting.container.labels.get(OPTIONAL);
    if !asks || optional.is_some_and(|text| switch(text) == Some(true)) {
        warn(&error.to_string());
        return Ok(Vec::new());
    }
    let error = match error.kind() {
        Kind::Interrupted(libc::SIGALRM) => {
            Error::failed(format!("its links were not created within {LIMIT} s"))
        }
        _ => error,
    };
    Err(error.hint(format!(
        "the label {OPTIONAL}=true starts the container without its links"
    )))
}

/// The process that the hook leaves behind for a container's resolv.conf. Nobody reads its output.
pub fn list_agent(json: &str) -> Result<()> {
    let cannot = || "cannot set the agent as a container's DNS server".to_owned();
    let listing: Listing = serde_json::from_str(json).or_failed(cannot)?;
    let done = listing.wait().or_failed(cannot);
    done.inspect_err(|error| syslog::warn(&format!("{error}: {json}")))
}

/// Whether this process is the hook of a container that asks for nothing, which has to start whatever
/// has failed here. The failure goes to the system's log then.
pub fn is_excused(error: &str) -> bool {
    let container = std::env::var(UNASKED);
    let log = |id: String| syslog::warn(&format!("container {}: {error}", shown(&id)));
    container.map(log).is_ok()
}

/// Podman's networks are known only by their interfaces. But Podman runs this hook once for each device and once for
/// the annotations, and a pod keeps its links while a container restarts.
fn leave_out_own_links(ctx: &Context, starting: &mut Starting) -> Result<()> {
    if starting.is_dockers() || starting.container.networks == 0 || !ctx.records.exist() {
        return Ok(());
    }
    let target = starting.container.name.parse()?;
    let pid = starting.container.pid.unwrap_or_default();
    let (boot, cookie) = (ctx.boot_id()?, PinnedProcess::open(pid)?.netns()?.cookie()?);
    let mut own = ctx.registry()?.of_target(&target)?;
    own.retain(|it| it.engine_network.is_none() && it.is_of(boot, cookie));
    starting.leave_out(&Vec::from_iter(
        own.iter().map(|it| it.owner.ifname.as_str()),
    ));
    Ok(())
}

fn connect(
    ctx: &Context,
    starting: &Starting,
    labels: &Labels<'_>,
    network: Option<&NetworkName>,
) -> Result<Vec<Outcome>> {
    let mut networks = starting.devices.clone();
    networks.extend(network.map(ToString::to_string));
    networks.sort();
    networks.dedup();
    let target: Target = starting.container.name.parse()?;
    let mut requests = labels.attachments(ctx, &target)?;
    requests.extend(labels.in_networks(ctx, &target, &networks)?);
    let attach = |offer: &ServicesAndPorts| {
        let mut requests = requests.clone();
        labels::add_offer(ctx, offer, starting, &mut requests)?;
        let asks = !requests.is_empty() || !labels.lists.is_empty();
        if !asks && starting.is_new && !ctx.registry()?.knows(&target)? {
            return Ok(Vec::new());
        }
        at_start::attach_all(ctx, &target, requests)
    };
    let all = &starting.container.labels;
    let needs_ports = all.has_offer() && (starting.is_dockers() || all.is_annotation(PUBLISH));
    let mut outcomes = match needs_ports {
        true => attach(&labels.offer)?,
        false => connect_with_optional_ports(ctx, &target, &labels.offer, attach)?,
    };
    for outcome in &mut outcomes {
        note_unknown_labels(ctx, &mut outcome.record, starting.container.labels_unknown)?;
    }
    let records: Vec<_> = outcomes.iter().map(|outcome| &outcome.record).collect();
    crate::hook::dns::prefer(ctx, starting, &records);
    for record in records
        .iter()
        .filter(|_| asks_for_discovery(&starting.container.labels))
    {
        crate::asker::announce(ctx, &starting.container.id, record);
    }
    Ok(outcomes)
}

/// Reads what the runtime writes. Fails at once on a terminal.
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
