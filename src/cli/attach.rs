//! The `netpipe attach` command: turns the arguments into a request, and prints the outcome.
//! `netpipe batch` and Compose hooks reuse its arguments.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::attach_lists::ListChangeWatch;
use super::output_view::{AttachmentView, define_json_view};
use super::{RunCommand, attach_argv, dhcp, exact_output};
use netpipe_attach::attach::{
    self, AttachChangeKind, AttachOutcome, AttachmentChangeMode, DryRunHost,
};
use netpipe_attach::check::DriftChecker;
use netpipe_attach::dhcp::renewer_process;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::{Context, RequestOrigin, StoreAccessMode, agent, setup_state};
use netpipe_registry::compose_hooks::{AttachHook, HookCommand, HookTarget};
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AttachLinkArgs, AttachRequest, IfName, LinkKind, Target, TargetArg, comma_list_or_dash,
};
use netpipe_topology::hooks::ComposeHookOutcome;

const DEFAULT_WAIT_SECS: &str = "60";

/// Connect a container to a network, a bridge, a network interface or another container
///
/// Creates an interface in the network namespace of TARGET, assigns the addresses, and registers
/// them. If any step fails, netpipe rolls back the other steps. Repeating the command changes
/// nothing. An additional address is added, an option that you name gets its new value, and the other
/// options stay. A list such as -p or --route is replaced as a whole.
///
/// To also reset the options and addresses that you omit, or to move to another LINK, add --exact.
/// That changes the container's only attachment, its only attachment on LINK, or the one that -i names.
/// An access list or port security goes only with --no-in, --no-out or --no-port-security.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  netpipe attach web br0 10.0.0.5/24
  netpipe attach db br0 10.0.0.6/24 --vlan 10
  netpipe attach web br0 10.0.0.5/24@10.0.0.1 fd00::5/64
  netpipe attach -i lan0 web br0 10.0.0.7/24
  netpipe attach web br0 10.0.20.5/24 --vlan 20 --exact
  netpipe attach --subnet 10.0.0.0/24 web br0 auto
  netpipe attach --reserved web net:lamp 10.50.0.9/24
  netpipe attach db net:shop --in '5432 from api' --out none
  netpipe attach api-1 net:shop --service api
  netpipe attach host net:shop --in '11434 from webui'
  netpipe attach --mac U:web --mtu 1400 web bridge:lan 10.0.0.5/24
  netpipe attach web eth0 10.0.0.5/24@10.0.0.1 --host-shim
  netpipe attach web eth0 10.0.0.5/24 --vlan 10
  netpipe attach web eth0 10.0.0.5/24 --svlan 100 --vlan 10
  netpipe attach web mac:26:2e:71:98:60:8f 10.0.0.5/24 --mode vepa
  netpipe attach web ipvlan:eth0 10.0.0.5/24 --mode l3 --default-route
  netpipe attach web dummy 10.1.1.1/32
  netpipe attach web phys:eth1 192.0.2.5/24
  netpipe attach web veth:db 10.0.0.1/30 --peer-address 10.0.0.2/30
  netpipe attach web ipoib:ib0 10.8.0.5/24 --pkey 0x8001 --mode datagram
  netpipe attach web br0 dhcp --hold
  netpipe attach web eth0 dhcp slaac --dhcp-timeout 60
  netpipe attach --wait=30 later br0 none

LINK:
  br0, bridge:lan   a bridge, through a veth pair; a missing bridge `br…` is created
  eth0              a macvlan on that network interface, with its own MAC address
  ipvlan:eth0       an ipvlan, with the MAC of the network interface
  mac:MAC           a macvlan on the network interface with that MAC
  phys:eth1         the network interface itself; `detach` returns it to the host, and so
                    does `gc` after the container is removed. Bridge ports, parents of other
                    interfaces, and the interface of the host's default route are refused
  veth:TARGET2      a veth pair to another container; `detach` of either end removes it
  ipoib:ib0         a child of an InfiniBand interface; tested without such hardware
  net:acme          a registered network: its tenant's router, or its bridge and VLAN
  acme              the same, if the host has no link of that name
  dummy             an interface that is not connected to anything

ADDRESS:
  auto              a free address from each subnet of the network
  dhcp, dhcp6       from a DHCP server, which gets the container's name as host name
  slaac             from router advertisements
  none              no address
  The kernel removes a dynamic address when its lease ends, unless the agent,
  --hold or `netpipe dhcp hold` renews it.
  netpipe applies the routes and the MTU of a lease, and records its DNS servers.
  The lease's default route is added if the container has none for that address
  family, or if you pass --default-route or --metric.

The host as TARGET:
  The host can join a tenant's routed network to reach the tenant's containers. The
  containers resolve the host as host.docker.internal, and can reach only the ports that
  --in allows. If a container is named `host`, use /proc/self/ns/net for the host.

VLANs and host access on a network interface:
  --vlan 10 creates eth0.10 if it is missing, and removes it after its last use. With
  --svlan 100, the interface is eth0.100.10 (QinQ). The host and the macvlans and ipvlans
  on its interface cannot reach each other. --host-shim adds an interface and routes that
  connect them.")]
pub struct AttachCommand {
    /// The container's name or ID, or another network namespace: pid:N, netns:NAME, cgroup:NAME or
    /// a path. `host` means this host, unless a container has that name
    target: TargetArg,
    #[command(flatten)]
    args: AttachLinkArgs,
    /// Remove the container from its services, but keep its interface
    #[arg(long, conflicts_with = "services")]
    no_service: bool,
    /// Wait until the container is running, for at most SECONDS (60 if omitted)
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = DEFAULT_WAIT_SECS, value_parser = seconds_parser::<u64>(1..=86_400))]
    wait: Option<u64>,
    /// Keep running and renew the DHCP leases until the container stops; `--hold=background` uses a
    /// background process (see netpipe-dhcp(1))
    #[arg(long, value_name = "WHERE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "foreground", hide_possible_values = true)]
    hold: Option<dhcp::RenewerProcessMode>,
    /// Create or change; omitted options get their defaults
    ///
    /// Omitted addresses are removed. Traffic shaping stays. If the command omits an access list or
    /// port security, it is refused: remove those with --no-in, --no-out or --no-port-security.
    #[arg(long)]
    exact: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

define_json_view! {
    pub AttachOutcomeView of outcome: AttachOutcome {
        change: AttachChangeKind = outcome.change,
        #[serde(flatten)]
        attachment: AttachmentView<'a> = (&outcome.record).into(),
        warnings: &'a [String] = &outcome.warnings,
    }
}

impl RunCommand for AttachCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        self.validate_hold_option()?;

        let wait = self.wait.map(Duration::from_secs);
        let Self { dry_run, exact, hold, .. } = self;
        let request = self.into_request(ctx)?;

        // Give the context a way to read the command line that the user typed, so that error hints
        // can quote and correct it.
        let read_typed_args = attach_argv::find_positionals_in_process_argv;
        let ctx = &ctx.clone_with_request_origin(RequestOrigin::Typed(read_typed_args));

        let mode = if exact {
            AttachmentChangeMode::Exact
        } else {
            AttachmentChangeMode::for_request_without_exact_flag(ctx, &request)
        };
        if dry_run {
            let host = DryRunHost {
                describe_drift: &|record| describe_drift(ctx, record),
                ..DryRunHost::read(ctx)?
            };
            let dry_run = attach::dry_run_change(ctx, &request, mode, wait, host)?;
            netpipe_attach::publish::dry_run_port_checks(ctx, &request)?;
            // The JSON is a list of commands, which has no room for the differences.
            if out.is_json() && !dry_run.differences.is_empty() {
                ctx.warn(format!("would correct: {}", dry_run.differences.join("; ")));
            }
            return exact_output::print_planned_change(&dry_run.differences, dry_run.commands, out);
        }

        // The attach itself reports a target that cannot be read.
        let drift = exact.then(|| describe_drift_of_target(ctx, &request.target));
        let list_watch = ListChangeWatch::begin(ctx, &request);
        let mut outcome = attach::change_attachment(ctx, &request, mode, wait)?;
        if let Some(list_watch) = list_watch {
            outcome.warnings.extend(list_watch.describe_side_effects(ctx, &outcome.record, exact));
        }
        if outcome.change == AttachChangeKind::Repaired
            && let Some(Ok(mut drift)) = drift
        {
            let repaired = drift.remove(&outcome.record.owner.ifname);
            outcome.differences.extend(repaired.unwrap_or_default());
        }

        let mut view = json!(AttachOutcomeView::from(&outcome));
        if exact || !outcome.differences.is_empty() {
            view["changes"] = json!(outcome.differences);
        }
        out.print_json(&view);
        print_outcome_and_differences(&outcome, out);
        warn_if_restart_loses_links(ctx, [&outcome.record]);
        start_dhcp_renewer_if_asked(ctx, &outcome, hold, out)
    }
}

fn describe_drift(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<String>> {
    let drift = DriftChecker::new(ctx).find_drift(record)?;
    Ok(Vec::from_iter(drift.iter().map(ToString::to_string)))
}

fn describe_drift_of_target(
    ctx: &Context,
    target: &Target,
) -> Result<BTreeMap<IfName, Vec<String>>> {
    let target = ctx.resolve_target(target, None)?.target;
    let records = ctx.registry()?.attachments_of_target(&target)?;
    records
        .iter()
        .map(|record| Ok((record.owner.ifname.clone(), describe_drift(ctx, record)?)))
        .collect()
}

/// Warns if one of the attachments is a container's, and nothing on this host would restore it. A
/// host that is set up gets no warning, because `netpipe status` reports its stopped agent.
pub fn warn_if_restart_loses_links<'r>(
    ctx: &Context,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) {
    let is_container =
        |record: &AttachmentRecord| matches!(record.owner.target, Target::Container(_));
    if records.into_iter().any(is_container)
        && !setup_state::is_host_set_up(&ctx.state_dir)
        && agent::running_pid(&ctx.state_dir).is_none()
    {
        ctx.warn(
            "a container loses its link when it restarts, until you run `netpipe setup`".into(),
        );
    }
}

impl AttachCommand {
    /// Refuses `--hold` if all addresses are static, because there would be no lease to renew.
    fn validate_hold_option(&self) -> Result<()> {
        let has_leased_address = self
            .args
            .addresses
            .iter()
            .any(|address| LeaseKind::from_address_spec(address).is_some());
        if self.hold.is_some() && !has_leased_address {
            return Err(Error::usage("--hold requires an address with a lease")
                .with_hint("specify `dhcp`, `dhcp6` or `slaac` as ADDRESS"));
        }

        Ok(())
    }

    /// Refuses `--replace`, which clap knows because it is a key of topology files.
    fn reject_replace_option(&self) -> Result<()> {
        if self.args.options.replace {
            return Err(Error::usage("--replace is an option of `apply`, not of `attach`")
                .with_hint("omit it: `attach` changes the options that it names"));
        }
        Ok(())
    }

    pub fn into_request(self, ctx: &Context) -> Result<AttachRequest> {
        self.reject_replace_option()?;

        let user_typed_host = self.target == TargetArg::HostWord;
        // Only a container can be waited for, so with `--wait` even `host` names a container.
        let target = match self.wait {
            Some(_) => self.target.into_target_with_host_as_container_name(),
            None => ctx.resolve_target_arg(&self.target)?,
        };

        let args = attach::resolve_link_arg_as_network(ctx, self.args)?;
        let mut request = attach::build_request(ctx, target, args)?;
        request.no_service = self.no_service;

        // The user typed `host`, but a container has that name and takes precedence. The host
        // itself can join a routed network, so the user may have meant the host and gets a warning.
        let host_resolved_to_container = user_typed_host && request.target != Target::Host;
        if host_resolved_to_container && request.link.kind == Some(LinkKind::Routed) {
            ctx.warn_container_named_host();
        }
        Ok(request)
    }
}

/// The methods for Compose hooks and for `netpipe batch`.
impl AttachCommand {
    /// Converts this command into the form in which a Compose hook is recorded. `argv` are the
    /// arguments to record, and `resolve_target` decides whether TARGET names a Compose service or
    /// a single target.
    ///
    /// With `--wait`, waits for the containers here, because running the hook takes the project's
    /// lock, which must not be held during the wait.
    pub fn build_hook_request(
        &self,
        ctx: &Context,
        argv: Vec<String>,
        resolve_target: impl Fn(&TargetArg) -> Result<HookTarget>,
    ) -> Result<HookCommand> {
        self.validate_hold_option()?;
        self.reject_replace_option()?;

        if let Some(seconds) = self.wait {
            let target = self.target.clone().into_target_with_host_as_container_name();
            // The target may name a Compose service with several containers, and then the command
            // waits for each of them.
            let containers =
                ctx.compose_service_containers(&target).unwrap_or_else(|| vec![target]);
            for container in containers {
                ctx.resolve_target(&container, Some(Duration::from_secs(seconds)))?;
            }
        }

        Ok(HookCommand::Attach(AttachHook {
            target: resolve_target(&self.target)?,
            args: argv,
            exact: self.exact,
            no_service: self.no_service,
        }))
    }

    /// Prints each attachment that a Compose hook has made. With `--hold`, also starts renewing the
    /// attachment's DHCP leases.
    pub fn print_hook_outcomes_and_start_renewal(
        &self,
        ctx: &Context,
        hook_outcomes: &[ComposeHookOutcome],
        out: &ConsolePrinter,
    ) -> Result<()> {
        for hook_outcome in hook_outcomes {
            if let ComposeHookOutcome::Attached(outcome) = hook_outcome {
                out.print_json(&AttachOutcomeView::from(&**outcome));
                print_outcome_and_differences(outcome, out);
                start_dhcp_renewer_if_asked(ctx, outcome, self.hold, out)?;
            }
        }
        Ok(())
    }

    /// Returns the first option that prevents running this attach as part of a batch, if any.
    pub fn find_unbatchable_option(&self) -> Option<&'static str> {
        let options = [
            ("--dry-run", self.dry_run),
            ("--exact", self.exact),
            ("--wait", self.wait.is_some()),
            ("--hold", self.hold.is_some()),
        ];
        options.iter().find(|(_, is_set)| *is_set).map(|(option, _)| *option)
    }
}

/// With `--hold`, renews the attachment's leases in this process or in a background process.
/// Without `--hold`, only warns if the leases will expire.
fn start_dhcp_renewer_if_asked(
    ctx: &Context,
    outcome: &AttachOutcome,
    hold: Option<dhcp::RenewerProcessMode>,
    out: &ConsolePrinter,
) -> Result<()> {
    match hold {
        Some(process_mode) => {
            // Print the pending warnings now: a foreground renewer runs until the container stops.
            for warning in ctx.take_warnings() {
                out.print_warning(&warning);
            }
            // The renewer of the link that this attach has replaced may still be running.
            if outcome.may_have_stale_renewer() {
                renewer_process::wait_for_exit(ctx, &outcome.record.owner)?;
            }
            dhcp::run_or_spawn_lease_renewer(ctx, out, &outcome.record.owner, process_mode)
        }
        None => {
            renewer_process::warn_if_leases_will_expire(ctx, [&outcome.record]);
            Ok(())
        }
    }
}

pub fn print_outcome_and_differences(outcome: &AttachOutcome, out: &ConsolePrinter) {
    print_outcome(outcome, out);
    exact_output::print_corrected_differences(&outcome.differences, out);
}

pub fn print_outcome(outcome: &AttachOutcome, out: &ConsolePrinter) {
    for warning in &outcome.warnings {
        out.print_warning(warning);
    }

    let record = &outcome.record;
    let verb = verb_for_change(outcome.change);
    let target = &record.owner.target;
    let ifname = &record.owner.ifname;
    let link = record.link_name_for_display();
    let addresses = comma_list_or_dash(record.static_and_leased_addresses());

    let peer_text = format_veth_peer_suffix(record);
    let freed_text = format_freed_addresses_suffix(outcome);
    let services_text = format_services_suffix(record);
    let access_list_text = format_access_lists_suffix(record);

    out.print_line(&format!("{verb}: {target} {ifname} in {link} with {addresses}{peer_text}{freed_text}{services_text}{access_list_text}"));
}

fn verb_for_change(change: AttachChangeKind) -> &'static str {
    match change {
        AttachChangeKind::Attached => "attached",
        AttachChangeKind::Extended => "extended",
        AttachChangeKind::Repaired => "repaired",
        AttachChangeKind::Replaced => "replaced",
        AttachChangeKind::Reshaped => "reshaped",
        AttachChangeKind::Updated => "updated",
        AttachChangeKind::Unchanged => "unchanged",
    }
}

fn format_veth_peer_suffix(record: &AttachmentRecord) -> String {
    let Some(peer) = &record.peer else {
        return String::new();
    };
    let addresses = comma_list_or_dash(&peer.addresses);
    format!(", other end with {addresses}")
}

fn format_freed_addresses_suffix(outcome: &AttachOutcome) -> String {
    if outcome.freed.is_empty() {
        return String::new();
    }
    format!(", freed {}", comma_list_or_dash(&outcome.freed))
}

fn format_services_suffix(record: &AttachmentRecord) -> String {
    let mut text = String::new();
    for service in record.services() {
        let addresses = comma_list_or_dash(&service.addresses);
        text.push_str(&format!(", backend of {} at {addresses}", service.name));
    }
    text
}

/// Formats the access lists as the `--in` and `--out` options that would set them.
fn format_access_lists_suffix(record: &AttachmentRecord) -> String {
    let mut text = String::new();
    for option in record.own_access_lists().to_shell_options() {
        text += " ";
        text += &option;
    }
    text
}
