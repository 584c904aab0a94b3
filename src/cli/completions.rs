//! `netpipe completions`, and the answers to the shells that have its script.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use clap::Args;
use clap::builder::PossibleValuesParser;
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

use super::{overview, quick};
use netpipe_base::{Context as _, Error, Result};
use netpipe_console::output::Output;
use netpipe_context::hints::complete;
use netpipe_context::{Context, Purpose};
use netpipe_dns::Directory;
use netpipe_host::setup::manual::ASKED;
use netpipe_sys::signal::Interrupt;

/// Bash cuts words at `:`, `=` and `@`, and replaces only the last piece. This joins the pieces for
/// clap's function, and takes what stays from its answers.
const JOINING: &str = r#"_netpipe() {
    local rest=${COMP_LINE:0:COMP_POINT} joined=() piece
    for piece in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
        [[ ${#joined[@]} != 0 && $rest != [[:space:]]* ]] || joined+=("")
        rest=${rest#"${rest%%[![:space:]]*}"}
        joined[${#joined[@]}-1]+=${rest:0:${#piece}}
        rest=${rest:${#piece}}
    done
    local COMP_WORDS=("${joined[@]}") COMP_CWORD=$((${#joined[@]} - 1))
    local word=${joined[COMP_CWORD]#[\"\']}
    _clap_complete_netpipe "$1" "$word"
    COMPREPLY=(${COMPREPLY[@]+"${COMPREPLY[@]#"${word%"$2"}"}"})
}
"#;

/// Print a shell completion script
///
/// The script queries netpipe, so it also completes the names of containers, bridges, networks and
/// tenants.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe completions bash > /usr/share/bash-completion/completions/netpipe
  netpipe completions zsh > /usr/share/zsh/vendor-completions/_netpipe
  netpipe completions fish > /usr/share/fish/vendor_completions.d/netpipe.fish")]
pub struct Completions {
    /// The shell to print completions for
    #[arg(value_parser = PossibleValuesParser::new(["bash", "zsh", "fish"]))]
    shell: String,
}

impl Completions {
    pub fn run(self, out: &Output) -> Result<()> {
        out.raw(script(&self.shell)?.as_bytes());
        Ok(())
    }
}

pub(super) fn script(name: &str) -> Result<String> {
    let shells = Shells::builtins();
    let shell = shells.completer(name);
    let shell = shell.ok_or_else(|| Error::usage("no such shell"))?;
    let mut script = Vec::new();
    shell
        .write_registration(ASKED, "netpipe", "netpipe", "netpipe", &mut script)
        .or_failed(|| "cannot write the script".into())?;
    let own = String::from_utf8_lossy(&script);
    Ok(match name {
        "bash" => JOINING.to_owned() + &own.replace("-F _clap_complete_netpipe", "-F _netpipe"),
        _ => own.into(),
    })
}

/// Answers a shell, if one asks; whether it did.
pub fn answer(words: &[OsString]) -> bool {
    let asked = std::env::var_os(ASKED).is_some();
    let here = std::env::current_dir().ok();
    let all = CompleteEnv::with_factory(offered).var(ASKED);
    asked && all.try_complete(words, here.as_deref()).unwrap_or(true)
}

/// All commands, also those that clap does not parse.
fn offered() -> clap::Command {
    let root = named(super::command(), "").disable_help_subcommand(true);
    let commands = root.get_subcommands().map(clap::Command::get_name);
    let all = commands.chain(overview::TOPICS.map(|(topic, _)| topic));
    let all: Vec<_> = all.map(str::to_owned).collect();
    let topics =
        ArgValueCandidates::new(move || all.iter().map(CompletionCandidate::new).collect());
    let help = clap::Command::new("help").arg(clap::Arg::new("topic").add(topics));
    root.subcommands([help, clap::Command::new("version")])
}

/// Reads names from this host.
type Names = fn(&Context) -> Vec<String>;

/// The command with the names that its arguments may have.
fn named(command: clap::Command, parent: &str) -> clap::Command {
    let name = command.get_name().to_owned();
    let command = command.mut_args(|arg| match names(parent, arg.get_id().as_str()) {
        // A new interface has no name yet.
        Some(_) if name == "attach" && arg.get_id() == "ifname" => arg,
        Some(_) if arg.get_id() == "link" => arg.add(ArgValueCompleter::new(links)),
        Some(names) => arg.add(ArgValueCandidates::new(move || candidates(names))),
        None => arg,
    });
    command.mut_subcommands(|below| named(below, &name))
}

fn names(parent: &str, argument: &str) -> Option<Names> {
    Some(match (parent, argument) {
        (_, "target" | "targets") => complete::targets,
        ("netpipe", "from" | "to") => complete::ends,
        ("netns", "name") => complete::namespaces,
        ("tunnel" | "peer", "name") => complete::tunnels,
        (_, "nic" | "dev" | "ports") => complete::interfaces,
        (_, "link") => complete::plugs,
        (_, "bridge") | ("bridge", "name") => complete::bridges,
        (_, "network") | ("network", "name") => complete::networks,
        (_, "ifname") => complete::attached,
        ("host", "name") => complete::hosts,
        ("service", "name") => complete::services,
        ("netpipe", "name") => dns_names,
        (_, "thing") => complete::things,
        (_, "tenant") => complete::tenants,
        _ => return None,
    })
}

fn dns_names(ctx: &Context) -> Vec<String> {
    let found = Directory::read(ctx);
    let all = found.iter().flat_map(Directory::all);
    let names = all
        .flat_map(netpipe_dns::Names::all)
        .map(|one| one.name.clone());
    BTreeSet::from_iter(names).into_iter().collect()
}

/// Completes LINK, also behind a kind such as `macvlan:`.
fn links(typed: &OsStr) -> Vec<CompletionCandidate> {
    let typed = typed.to_str().unwrap_or_default();
    let (kind, start) = typed.split_at(typed.find(':').map_or(0, |colon| colon + 1));
    let names: Names = match kind {
        "" => complete::plugs,
        "net:" => complete::networks,
        "veth:" => complete::targets,
        "bridge:" | "ovs:" => complete::bridges,
        _ => complete::interfaces,
    };
    let fitting = read(names)
        .into_iter()
        .filter(|name| name.starts_with(start));
    fitting
        .map(|name| CompletionCandidate::new(format!("{kind}{name}")))
        .collect()
}

fn candidates(names: Names) -> Vec<CompletionCandidate> {
    read(names)
        .into_iter()
        .map(CompletionCandidate::new)
        .collect()
}

fn read(names: Names) -> Vec<String> {
    // With the variables that give options their defaults.
    let cli = quick::parse(&["netpipe", "list"].map(OsString::from));
    let ctx = cli.and_then(|cli| cli.global.context(Purpose::Read, Interrupt::default()).ok());
    ctx.map(|ctx| names(&ctx)).unwrap_or_default()
}
