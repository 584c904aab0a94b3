//! The OCI hook that connects a container before its process starts. The container requests links
//! with the label `netpipe.attach`, or with a CDI device such as `netpipe/net=lan`. The runtime
//! runs the hook at the `createRuntime` stage, with the container's state on standard input.
//!
//! An error fails the container's start, so the hook must not get in the way of a container that
//! has asked for nothing.

mod default_bridge;
pub mod dns;
mod labels;

use std::io::{IsTerminal, Read};
use std::rc::Rc;
use std::time::Duration;

use crate::oci_hook::dns::PrependAgentNameserverEdit;
use labels::OciHookLabels;
use netpipe_attach::access::save_labels_unreadable_flag;
use netpipe_attach::attach::AttachOutcome;
use netpipe_attach::start_hook;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_containers::StartingContainer;
use netpipe_containers::starting::{CALLED_BY_ENGINES_HINT, MAX_CONTAINER_JSON_BYTES};
use netpipe_context::{Context, HostGlobalOptions, RequestOrigin, StoreAccessMode, WarningPrinter};
use netpipe_host::setup::runc_wrapper::{HOOK_IGNORE_ERRORS_ENV_VAR, HOOK_TIMEOUT_SECS};
use netpipe_spec::labels::{OPTIONAL_LABEL, parse_bool_label, requests_discovery_api_access};
use netpipe_spec::{AttachRequest, NetworkName, Target, escape_and_truncate};
use netpipe_sys::netns::PinnedProcDir;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::syslog;

/// The hook's own timeout. It is shorter than the engine's timeout for the hook, at which the
/// engine would discard the hook's error message.
const RUN_TIMEOUT_SECS: u32 = HOOK_TIMEOUT_SECS - 10;

/// How long to wait for the runtime to write the container's state to standard input.
const STDIN_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects the container whose OCI state is on standard input. `triggering_network` is the network
/// of the device that triggered the hook.
///
/// A returned error fails the container's start. What happens to a failure depends on the
/// container, in this order:
/// - It has access lists, and the error is a usage error, such as an invalid list: the start fails.
/// - It requests links, and has not marked them as optional: the start fails.
/// - Otherwise the failure is only logged, and the container starts without the links.
pub fn connect_starting_container(
    global_options: &HostGlobalOptions,
    triggering_network: Option<&NetworkName>,
    warn: WarningPrinter<'_>,
) -> Result<Vec<AttachOutcome>> {
    let interrupt = Interrupt::install_handlers()?;
    // After the timeout, `SIGALRM` interrupts the work, which then fails with its own message.
    interrupt.set_alarm(RUN_TIMEOUT_SECS)?;
    let starting =
        StartingContainer::from_oci_state_json(&read_oci_state_bytes_from_stdin(&interrupt)?)?;

    // Also log warnings to syslog, because engines show a hook's output only if it fails.
    let warn = |text: &str| {
        warn(text);
        syslog::send_warning(&format!("container {}: {text}", starting.container.name));
    };

    let labels = OciHookLabels::parse(&starting.container.labels);
    // Invalid labels count as a request for links.
    let labels_want_links = match &labels {
        Ok(labels) => labels.has_link_requests(),
        Err(_) => true,
    };
    let has_devices = triggering_network.is_some() || !starting.devices.is_empty();
    let wants_links =
        labels_want_links || has_devices || starting.container.labels.has_access_lists();

    let result = labels.and_then(|labels| {
        run_attach_operation(
            global_options,
            interrupt,
            &starting,
            &labels,
            triggering_network,
            &warn,
        )
    });
    let Err(error) = result else { return result };
    // Podman shows only a failed hook's exit status.
    if !starting.is_docker() {
        syslog::send_warning(&format!("container {}: {error}", starting.container.name));
    }

    // Invalid access lists are fatal even if the links are optional. The container may still have
    // other networks, or get its recorded links from netpipe's daemon, and would then run without
    // the lists.
    if starting.container.labels.has_access_lists() && error.kind() == ErrorKind::Usage {
        return Err(error);
    }
    if wants_links && !has_optional_label(&starting) {
        return Err(explain_failed_start(error));
    }
    warn(&error.to_string());
    Ok(Vec::new())
}

fn has_optional_label(starting: &StartingContainer) -> bool {
    let label = starting.container.labels.get(OPTIONAL_LABEL);
    label.is_some_and(|text| parse_bool_label(text) == Some(true))
}

fn explain_failed_start(error: Error) -> Error {
    let error = match error.kind() {
        ErrorKind::Interrupted(libc::SIGALRM) => {
            Error::failed(format!("its links were not created within {RUN_TIMEOUT_SECS} s"))
        }
        _ => error,
    };
    error.with_hint(format!(
        "the label {OPTIONAL_LABEL}=true starts the container without its links"
    ))
}

fn run_attach_operation(
    global_options: &HostGlobalOptions,
    interrupt: Interrupt,
    starting: &StartingContainer,
    labels: &OciHookLabels<'_>,
    triggering_network: Option<&NetworkName>,
    warn: WarningPrinter<'_>,
) -> Result<Vec<AttachOutcome>> {
    let mut settings = global_options.load_settings()?;
    settings.engine = Some(starting.engine_url(settings.engine.take()));
    let ctx = settings.build_context(StoreAccessMode::RESTORE, interrupt)?;

    let mut starting = starting.clone();
    // An error leaves the count uncorrected. If the store stays unavailable, the attach below
    // reports that.
    let _ = recount_networks_without_own_links(&ctx, &mut starting);
    let starting = Rc::new(starting);

    let ctx = ctx.clone_with_request_origin(RequestOrigin::Hook(Rc::clone(&starting)));
    let outcome = ctx.retry_after_store_outage(|ctx| {
        attach_requested_links(ctx, &starting, labels, triggering_network)
    });
    ctx.refresh_local_copy_and_print_warnings(warn, outcome)
}

/// Runs the background process that the hook leaves behind to edit a container's resolv.conf.
/// Errors go to syslog, because nothing reads its output.
pub fn run_deferred_resolv_conf_edit(json: &str) -> Result<()> {
    let error_message = || "cannot set the agent as a container's DNS server".to_owned();
    let edit: PrependAgentNameserverEdit =
        serde_json::from_str(json).or_fail_with(error_message)?;
    let result = edit.wait_and_apply().or_fail_with(error_message);
    result.inspect_err(|error| syslog::send_warning(&format!("{error}: {json}")))
}

/// If `HOOK_IGNORE_ERRORS_ENV_VAR` is set, logs `error` to syslog and returns true.
///
/// The variable marks the hook of a container that requests no links, which must start despite any
/// failure.
pub fn log_if_ignore_errors_env_is_set(error: &str) -> bool {
    let Ok(id) = std::env::var(HOOK_IGNORE_ERRORS_ENV_VAR) else {
        return false;
    };

    syslog::send_warning(&format!("container {}: {error}", escape_and_truncate(&id)));
    true
}

/// Corrects a Podman container's network count, which is derived from its interfaces, by excluding
/// links that netpipe attached earlier.
///
/// Such links exist because Podman runs this hook once per device and once for the annotations, and
/// because a pod keeps its links while a container restarts.
fn recount_networks_without_own_links(
    ctx: &Context,
    starting: &mut StartingContainer,
) -> Result<()> {
    // Only Podman's count can be wrong, and only if netpipe may have records.
    if starting.is_docker() || starting.container.networks == 0 || !ctx.records.store_exists() {
        return Ok(());
    }

    let target = starting.container.name.parse()?;
    let pid = starting.container.pid.unwrap_or_default();
    let boot_id = ctx.boot_id()?;
    let cookie = PinnedProcDir::open(pid)?.open_netns()?.cookie()?;

    let mut attachments = ctx.registry()?.attachments_of_target(&target)?;
    attachments
        .retain(|record| record.engine_network.is_none() && record.is_in_netns(boot_id, cookie));
    starting.update_network_count_from_interfaces(&Vec::from_iter(
        attachments.iter().map(|record| record.owner.ifname.as_str()),
    ));
    Ok(())
}

fn attach_requested_links(
    ctx: &Context,
    starting: &StartingContainer,
    labels: &OciHookLabels<'_>,
    triggering_network: Option<&NetworkName>,
) -> Result<Vec<AttachOutcome>> {
    let target: Target = starting.container.name.parse()?;
    let mut requests = labels.build_attach_requests(ctx, &target)?;
    let networks = list_networks_from_device_flags(starting, triggering_network);
    requests.extend(labels.build_device_network_requests(ctx, &target, &networks)?);

    default_bridge::reject_tenant_beside_default_bridge(ctx, starting, &requests)?;

    let mut outcomes =
        attach_with_label_services_and_ports(ctx, starting, labels, &target, requests)?;
    for outcome in &mut outcomes {
        save_labels_unreadable_flag(ctx, &mut outcome.record, starting.container.labels_unknown)?;
    }

    let records: Vec<_> = outcomes.iter().map(|outcome| &outcome.record).collect();
    crate::oci_hook::dns::set_agent_as_first_nameserver(ctx, starting, &records);
    if requests_discovery_api_access(&starting.container.labels) {
        for record in &records {
            crate::discovery_client::enable_discovery_api_or_warn(
                ctx,
                &starting.container.id,
                record,
            );
        }
    }
    Ok(outcomes)
}

fn list_networks_from_device_flags(
    starting: &StartingContainer,
    triggering_network: Option<&NetworkName>,
) -> Vec<String> {
    let mut networks = starting.devices.clone();
    networks.extend(triggering_network.map(ToString::to_string));
    networks.sort();
    networks.dedup();
    networks
}

fn attach_with_label_services_and_ports(
    ctx: &Context,
    starting: &StartingContainer,
    labels: &OciHookLabels<'_>,
    target: &Target,
    mut requests: Vec<AttachRequest>,
) -> Result<Vec<AttachOutcome>> {
    labels::add_services_and_ports_to_requests(ctx, &labels.offer, starting, &mut requests)?;

    // Even a container that requests nothing may have recorded links to restore, for example from a
    // `netpipe attach` during its previous run. It has none if it has never run, and nothing is
    // recorded under its name.
    let requests_nothing = requests.is_empty() && labels.lists.is_empty();
    if requests_nothing && starting.is_new && !ctx.registry()?.target_has_attachments(target)? {
        return Ok(Vec::new());
    }
    start_hook::attach_starting_container(ctx, target, requests)
}

/// Reads the container's OCI state from standard input. Fails immediately if that is a terminal.
fn read_oci_state_bytes_from_stdin(interrupt: &Interrupt) -> Result<Vec<u8>> {
    let mut input = std::io::stdin().lock();
    let no_state = || Error::usage("no container state on standard input");
    if input.is_terminal() {
        return Err(no_state().with_hint(CALLED_BY_ENGINES_HINT));
    }

    let mut state = Vec::new();
    let mut buffer = [0; 16 << 10];
    loop {
        // Wait before each read, so that a runtime that sends nothing cannot block the hook.
        if !interrupt.wait_readable(&input, STDIN_READ_TIMEOUT)? {
            return Err(no_state().with_hint(CALLED_BY_ENGINES_HINT));
        }
        let length = input.read(&mut buffer).or_fail_with(|| "cannot read the state".into())?;
        state.extend_from_slice(&buffer[..length]);
        if length == 0 {
            return Ok(state);
        }
        if state.len() as u64 > MAX_CONTAINER_JSON_BYTES {
            return Err(
                Error::usage("the state is longer than 16 MiB").with_hint(CALLED_BY_ENGINES_HINT)
            );
        }
    }
}
