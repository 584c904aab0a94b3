//! `netpipe compose`

use std::ffi::{OsStr, OsString};

use clap::{Args, Subcommand};

use super::Run;
use super::view::view;
use netpipe_base::{Error, Result};
use netpipe_console::output::Output;
use netpipe_context::{Context, Purpose};
use netpipe_engines::compose::options::{self, Options};
use netpipe_engines::compose::{self as provider, Message, metadata};
use netpipe_registry::compose::ComposeRecord;
use netpipe_spec::{ComposeName, commas};
use netpipe_tenants::compose;

/// Provide bridges, networks and tunnels to Docker Compose
///
/// Compose calls this command for each service with `provider:` and `type: netpipe`, if netpipe is
/// on the PATH. `down` removes the objects that `up` created when no other service uses them.
/// Messages for Compose go to stdout, one JSON object per line.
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
pub struct Compose {
    /// The name of the Compose project
    #[arg(long, value_name = "PROJECT")]
    project_name: Option<ComposeName>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the options of `up` in the format that Compose reads
    Metadata,
    /// Create or change the bridge, network and tunnel of a Compose service with netpipe as provider
    Up(Box<Wanted>),
    /// Remove the objects of a Compose service that no other one uses
    Down(Service),
    /// Do nothing; Compose calls this command, but networks cannot be stopped
    Stop(Service),
    /// List the Compose services on this host that have netpipe as provider
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
struct Wanted {
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    service: Service,
}

#[derive(Debug, Args)]
struct Service {
    /// The name of the Compose service
    service: ComposeName,
    /// Print the equivalent netpipe commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

view! {
    View of record: ComposeRecord where
        bridge = record.bridge.as_ref(),
        network = record.network.as_ref(),
        tunnel = record.tunnel.as_ref();
    {
        project: &'a ComposeName = &record.project,
        service: &'a ComposeName = &record.service,
        state: &'static str = record.state_word(),
        bridge: Option<&'a str> = bridge.map(|claim| claim.name.as_str()),
        network: Option<&'a str> = network.map(|claim| claim.name.as_str()),
        tunnel: Option<&'a str> = tunnel.map(|claim| claim.name.as_str()),
        made: Vec<&'a str> = [
            bridge.filter(|claim| claim.made).map(|_| "bridge"),
            network.filter(|claim| claim.made).map(|_| "network"),
            tunnel.filter(|claim| claim.made).map(|_| "tunnel"),
        ].into_iter().flatten().collect(),
        options: &'a [String] = &record.asked,
    }
}

/// The words for clap, and whether Compose is the caller. If it is, options without a value are dropped:
/// a variable in compose.yaml left them empty.
pub fn heard(mut words: Vec<OsString>) -> (Vec<OsString>, bool) {
    let word = |nth: usize| words.get(nth).and_then(|word| word.to_str());
    let is_verb = |word: &OsString| ["up", "down", "stop"].iter().any(|verb| word == verb);
    let listens = word(1) == Some("compose") && words.iter().any(is_verb);
    if listens {
        let empty = |word: &OsStr| {
            let word = word.as_encoded_bytes();
            word.starts_with(b"--") && word.ends_with(b"=") && !word.starts_with(b"--project")
        };
        words.retain(|word| !empty(word));
    }
    (words, listens)
}

/// Reports a refused command line as a message, because Compose hides stderr.
pub fn refuse(out: &Output, error: &clap::Error) {
    let text = error.to_string();
    let mut told = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with("Usage:"))
        .filter(|line| !line.is_empty() && !line.starts_with("For more information"))
        .map(|line| line.trim_start_matches("error: "));
    let first = told.next().unwrap_or("the command line cannot be read");
    let hints: Vec<_> = told.map(Into::into).collect();
    print(out, &Message::error(first, &hints));
}

fn print(out: &Output, message: &Message) {
    let (kind, text) = message.fields();
    out.message(kind, text);
}

impl Run for Compose {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(match &self.command {
            Command::Metadata | Command::List => true,
            Command::Up(wanted) => wanted.service.dry_run,
            Command::Down(service) | Command::Stop(service) => service.dry_run,
        })
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let project = self.project_name;
        let send = |all: Vec<Message>| all.iter().for_each(|message| print(out, message));
        let work = || match self.command {
            Command::Metadata => {
                out.raw(format!("{}\n", metadata::text()).as_bytes());
                Ok(())
            }
            Command::List => list(ctx, project.as_ref(), out),
            Command::Up(wanted) => {
                let project = named(project)?;
                let segment = wanted.options.segment()?;
                if wanted.service.dry_run {
                    out.commands(Ok(options::commands(&wanted.options, &segment)))
                } else {
                    provider::up(ctx, &project, &wanted.service.service, &segment).map(send)
                }
            }
            Command::Down(Service { service, dry_run }) => match dry_run {
                true => out.commands(removal(ctx, &named(project)?, &service)),
                false => provider::down(ctx, &named(project)?, &service).map(send),
            },
            Command::Stop(Service { service, .. }) => {
                provider::stop(ctx, &named(project)?, &service).map(send)
            }
        };
        let outcome = work();
        for warning in ctx.warnings() {
            print(out, &Message::Info(format!("warning: {warning}")));
        }
        outcome.inspect_err(|error| print(out, &Message::error(&error.to_string(), error.hints())))
    }
}

fn named(project: Option<ComposeName>) -> Result<ComposeName> {
    project.ok_or_else(|| {
        Error::usage("no project is specified").hint("pass --project-name, as Compose does")
    })
}

fn removal(ctx: &Context, project: &ComposeName, service: &ComposeName) -> Result<Vec<String>> {
    Ok(match compose::find(ctx, project, service)? {
        Some(record) => provider::removal_commands(ctx, &record)?,
        None => Vec::new(),
    })
}

fn list(ctx: &Context, project: Option<&ComposeName>, out: &Output) -> Result<()> {
    let mut all = compose::list(ctx)?;
    all.retain(|record| project.is_none_or(|project| *project == record.project));
    let row = |view: &View<'_>| {
        vec![
            view.project.to_string(),
            view.service.to_string(),
            view.state.to_owned(),
            commas(view.bridge),
            commas(view.network),
            commas(view.tunnel),
            commas(&view.made),
        ]
    };
    let head = "PROJECT SERVICE STATE BRIDGE NETWORK TUNNEL MADE";
    out.list(head, all.iter().map(View::from), row);
    Ok(())
}
