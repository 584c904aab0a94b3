//! The `netpipe compose` command, which Docker Compose calls for a service that names netpipe as its provider.
//! Compose hides stderr and reads one JSON message per line from stdout, so warnings and errors go there too.

use std::ffi::{OsStr, OsString};

use clap::{Args, Subcommand};

use super::RunCommand;
use super::output_view::define_json_view;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_plugins::compose::options::ProviderOptions;
use netpipe_plugins::compose::{self as provider, ProviderMessage, caller, metadata};
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_spec::{ComposeName, comma_list_or_dash, escape_and_truncate};
use netpipe_tenants::compose_provider;
use netpipe_topology::provider::{bring_up_service, preview_service};

/// Provide bridges, networks and tunnels to Docker Compose
///
/// Compose calls this command for each service with `provider:` and `type: netpipe`, if netpipe is
/// on the PATH. `down` removes the objects that `up` created when no other service uses them.
/// Messages for Compose go to stdout, one JSON object per line. Under `docker compose --dry-run`, they
/// list the equivalent commands, and nothing is changed.
#[derive(Debug, Args)]
#[command(after_long_help = "\
In compose.yaml:
  services:
    net:
      provider:
        type: netpipe
        options:
          bridge: br-lamp
          bridge-address: 10.50.0.1/24
          network: lamp
          subnet: 10.50.0.0/24
          address: [printer=10.50.0.9, spare=auto]

Environment of dependent services, each after the service's name (here `NET_`):
  BRIDGE, NETWORK, VLAN, SUBNET, GATEWAY, TUNNEL, MTU
  LINK                    the LINK for `netpipe attach`
  ADDRESS_1, ADDRESS_2…   the reserved addresses; ADDRESS_PRINTER for the label `printer`

Examples:
  netpipe compose --project-name=lamp up --bridge=br-lamp --dry-run net
  netpipe compose list
  netpipe compose --project-name=lamp down net")]
pub struct ComposeProviderCommand {
    /// The name of the Compose project
    #[arg(long, value_name = "PROJECT")]
    project_name: Option<ComposeName>,
    #[command(subcommand)]
    command: ComposeSubcommand,
}

#[derive(Debug, Subcommand)]
enum ComposeSubcommand {
    /// Print the options of `up` in the format that Compose reads
    Metadata,
    /// Create or change the bridge, network and tunnel of a Compose service with netpipe as provider
    Up(Box<ComposeUpArgs>),
    /// Remove the objects of a Compose service that no other one uses
    Down(ComposeServiceArgs),
    /// Do nothing; Compose calls this command, but networks cannot be stopped
    Stop(ComposeServiceArgs),
    /// List the Compose services on this host that have netpipe as provider
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
struct ComposeUpArgs {
    #[command(flatten)]
    options: ProviderOptions,
    #[command(flatten)]
    service: ComposeServiceArgs,
}

#[derive(Debug, Args)]
struct ComposeServiceArgs {
    /// The name of the Compose service
    service: ComposeName,
    /// Print the equivalent netpipe commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

define_json_view! {
    ComposeServiceView of record: ComposeServiceRecord where
        bridge = record.bridge.as_ref(),
        network = record.network.as_ref(),
        tunnel = record.tunnel.as_ref();
    {
        project: &'a ComposeName = &record.project,
        service: &'a ComposeName = &record.service,
        state: &'static str = record.state_label(),
        bridge: Option<&'a str> = bridge.map(|claim| claim.name.as_str()),
        network: Option<&'a str> = network.map(|claim| claim.name.as_str()),
        tunnel: Option<&'a str> = tunnel.map(|claim| claim.name.as_str()),
                /// The kinds of objects that were created for the service, rather than found.
                made: Vec<&'a str> = [
            bridge.filter(|claim| claim.created).map(|_| "bridge"),
            network.filter(|claim| claim.created).map(|_| "network"),
            tunnel.filter(|claim| claim.created).map(|_| "tunnel"),
        ].into_iter().flatten().collect(),
        options: &'a [String] = &record.raw_options,
    }
}

/// Returns the arguments for clap, and whether they look like a call from Compose. For such a call,
/// drops the options with an empty value, which an empty variable in compose.yaml produces.
/// `--project…` is kept, because it comes from Compose itself and not from that file.
pub fn strip_empty_provider_options(mut args: Vec<OsString>) -> (Vec<OsString>, bool) {
    let called_by_compose = is_call_from_compose(&args);

    if called_by_compose {
        let is_empty_option = |arg: &OsStr| {
            let arg = arg.as_encoded_bytes();
            arg.starts_with(b"--") && arg.ends_with(b"=") && !arg.starts_with(b"--project")
        };
        args.retain(|arg| !is_empty_option(arg));
    }
    (args, called_by_compose)
}

fn is_call_from_compose(args: &[OsString]) -> bool {
    let is_verb = |arg: &OsString| ["up", "down", "stop"].iter().any(|verb| arg == verb);
    args.get(1).is_some_and(|arg| arg == "compose") && args.iter().any(is_verb)
}

/// Reports a usage error as a provider message on stdout, because Compose hides stderr.
pub fn print_usage_error_for_compose(out: &ConsolePrinter, error: &clap::Error) {
    let text = error.to_string();
    // Keep clap's message and its tips, and drop the usage line and the pointer to `--help`.
    let mut lines = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with("Usage:"))
        .filter(|line| !line.is_empty() && !line.starts_with("For more information"))
        .map(|line| line.trim_start_matches("error: "));

    let first = lines.next().unwrap_or("the command line cannot be read");
    let hints: Vec<_> = lines.map(Into::into).collect();
    print_provider_message(out, &ProviderMessage::error(first, &hints));
}

fn print_provider_message(out: &ConsolePrinter, message: &ProviderMessage) {
    let (kind, text) = message.type_and_text();
    out.print_compose_message(kind, text);
}

impl RunCommand for ComposeProviderCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(match &self.command {
            ComposeSubcommand::Metadata | ComposeSubcommand::List => true,
            ComposeSubcommand::Up(up_args) => up_args.service.dry_run || caller::is_dry_run(),
            ComposeSubcommand::Down(service) | ComposeSubcommand::Stop(service) => {
                service.dry_run || caller::is_dry_run()
            }
        })
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let outcome = self.run_subcommand(ctx, out);

        // Compose hides stderr, so send warnings and errors as provider messages.
        for warning in ctx.take_warnings() {
            let warning = ProviderOptions::spelling_for(&warning).respell(&warning);
            print_provider_message(out, &ProviderMessage::Info(format!("warning: {warning}")));
        }
        let outcome = outcome.map_err(|error| {
            ProviderOptions::spelling_for(&error.to_string()).respell_error(&error)
        });
        if let Err(error) = &outcome {
            print_provider_message(out, &ProviderMessage::error(&error.to_string(), error.hints()));
        }
        outcome
    }
}

impl ComposeProviderCommand {
    fn run_subcommand(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let project = self.project_name;

        match self.command {
            ComposeSubcommand::Metadata => {
                out.write_raw(format!("{}\n", metadata::describe_all_options_as_json()).as_bytes());
                Ok(())
            }
            ComposeSubcommand::List => print_provider_service_table(ctx, project.as_ref(), out),
            ComposeSubcommand::Up(args) => run_up(ctx, &require_project_name(project)?, &args, out),
            ComposeSubcommand::Down(args) => {
                run_down(ctx, &require_project_name(project)?, &args, out)
            }
            ComposeSubcommand::Stop(args) => {
                let project = require_project_name(project)?;
                for message in &provider::build_stop_reply(ctx, &project, &args.service)? {
                    print_provider_message(out, message);
                }
                Ok(())
            }
        }
    }
}

fn run_up(
    ctx: &Context,
    project: &ComposeName,
    args: &ComposeUpArgs,
    out: &ConsolePrinter,
) -> Result<()> {
    let ComposeServiceArgs { service, dry_run } = &args.service;
    let request = args.options.to_validated_request()?;
    let preview = || preview_service(ctx, project, service, &args.options, &request);
    if *dry_run {
        let preview = preview()?;
        for option in &preview.dropped_options {
            out.print_line(&format!("# would drop {}", escape_and_truncate(option)));
        }
        return out.print_dry_run_commands(Ok(preview.commands));
    }

    caller::require_host_network(ctx)?;
    let mut messages = if caller::is_dry_run() {
        let preview = preview()?;
        let mut messages =
            ProviderMessage::build_info_message_per_item("would drop", preview.dropped_options);
        messages
            .extend(ProviderMessage::build_info_message_per_item("would run", preview.commands));
        messages
    } else {
        bring_up_service(ctx, project, service, &request)?
    };
    messages.extend(provider::list_env_messages(ctx, project, service, &request)?);
    for message in &messages {
        print_provider_message(out, message);
    }
    Ok(())
}

fn run_down(
    ctx: &Context,
    project: &ComposeName,
    args: &ComposeServiceArgs,
    out: &ConsolePrinter,
) -> Result<()> {
    let list_commands = || provider::dry_run_down(ctx, project, &args.service);
    if args.dry_run {
        return out.print_dry_run_commands(list_commands());
    }

    // An error would keep a stack manager from removing a project whose `up` was refused.
    if let Err(error) = caller::require_host_network(ctx) {
        ctx.warn(format!("nothing was removed: {error}"));
        return Ok(());
    }

    let messages = if caller::is_dry_run() {
        ProviderMessage::build_info_message_per_item("would run", list_commands()?)
    } else {
        provider::handle_down(ctx, project, &args.service)?
    };
    for message in &messages {
        print_provider_message(out, message);
    }
    Ok(())
}

fn require_project_name(project: Option<ComposeName>) -> Result<ComposeName> {
    project.ok_or_else(|| {
        Error::usage("no project is specified").with_hint("pass --project-name, as Compose does")
    })
}

fn print_provider_service_table(
    ctx: &Context,
    project: Option<&ComposeName>,
    out: &ConsolePrinter,
) -> Result<()> {
    let mut records = compose_provider::list_services_of_all_projects(ctx)?;
    records.retain(|record| project.is_none_or(|project| *project == record.project));

    let format_row = |view: &ComposeServiceView<'_>| {
        vec![
            view.project.to_string(),
            view.service.to_string(),
            view.state.to_owned(),
            comma_list_or_dash(view.bridge),
            comma_list_or_dash(view.network),
            comma_list_or_dash(view.tunnel),
            comma_list_or_dash(&view.made),
        ]
    };
    let header = "PROJECT SERVICE STATE BRIDGE NETWORK TUNNEL MADE";
    out.print_json_or_table(header, records.iter().map(ComposeServiceView::from), format_row);
    Ok(())
}
