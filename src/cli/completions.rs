//! The `netpipe completions` command, and the completion candidates that its shell scripts request.
//!
//! A script contains no names. On each Tab, it runs netpipe again with an environment variable set,
//! and `print_candidates_if_shell_asks` answers. If the records cannot be opened, the user sees no
//! names and no error.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use clap::Args;
use clap::builder::PossibleValuesParser;
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

use super::help_overview;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::hints::completion;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_dns::NameTablesByTenant;
use netpipe_host::setup::man_pages::COMPLETION_ENV_VAR;
use netpipe_spec::{FabricTransport, list_option_keywords, topology};
use netpipe_sys::signal::Interrupt;

/// Print a shell completion script
///
/// The script queries netpipe, so it also completes the names of containers, bridges, networks and
/// tenants.
///
/// `schema` prints the JSON Schema of topology files instead, with which editors complete and check
/// them. `netpipe setup` and the Debian package install it as share/netpipe/topology.schema.json.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe completions bash > /usr/share/bash-completion/completions/netpipe
  netpipe completions zsh > /usr/share/zsh/vendor-completions/_netpipe
  netpipe completions fish > /usr/share/fish/vendor_completions.d/netpipe.fish
  netpipe completions schema > ./topology.schema.json")]
pub struct CompletionsCommand {
    /// The shell to print completions for, or `schema` for editors
    #[arg(value_parser = PossibleValuesParser::new(["bash", "zsh", "fish", "schema"]))]
    shell: String,
}

impl CompletionsCommand {
    pub fn run(self, out: &ConsolePrinter) -> Result<()> {
        out.write_raw(generate_script(&self.shell)?.as_bytes());
        Ok(())
    }
}

pub(super) fn generate_script(name: &str) -> Result<String> {
    if name == "schema" {
        return Ok(topology::render_schema());
    }

    let shells = Shells::builtins();
    let shell = shells.completer(name).ok_or_else(|| Error::usage("no such shell"))?;

    let mut script = Vec::new();
    // The three names are the script's identifier, the command to complete, and the program that
    // lists the candidates.
    shell
        .write_registration(COMPLETION_ENV_VAR, "netpipe", "netpipe", "netpipe", &mut script)
        .or_fail_with(|| "cannot write the script".into())?;

    let clap_script = String::from_utf8_lossy(&script);
    Ok(match name {
        "bash" => {
            BASH_WORD_JOIN_SCRIPT.to_owned()
                // Bash must call the wrapper `_netpipe`, which in turn calls clap's completion
                // function.
                + &clap_script.replace("-F _clap_complete_netpipe", "-F _netpipe")
        }
        _ => clap_script.into(),
    })
}

/// A Bash wrapper around clap's completion function. Bash splits words at `:`, `=` and `@`, and
/// replaces only the last piece. The wrapper has three steps.
///
/// First, the loop rebuilds whole words in `joined`. `rest` is the unread part of the line before
/// the cursor, and a piece starts a new word only if `rest` starts with a space.
///
/// Second, clap's function completes the whole current word, without its opening quote.
///
/// Last, spaces in each candidate are escaped unless the word has a quote, and the earlier pieces of
/// the word are stripped, because Bash keeps them.
const BASH_WORD_JOIN_SCRIPT: &str = r#"_netpipe() {
    local rest=${COMP_LINE:0:COMP_POINT} joined=() piece
    for piece in "${COMP_WORDS[@]:0:COMP_CWORD+1}"; do
        [[ ${#joined[@]} != 0 && $rest != [[:space:]]* ]] || joined+=("")
        rest=${rest#"${rest%%[![:space:]]*}"}
        joined[${#joined[@]}-1]+=${rest:0:${#piece}}
        rest=${rest:${#piece}}
    done
    local COMP_WORDS=("${joined[@]}") COMP_CWORD=$((${#joined[@]} - 1))
    local word=${joined[COMP_CWORD]#[\"\']}
    local kept=${word%"$2"} index
    _clap_complete_netpipe "$1" "${word//\\ / }"
    for index in "${!COMPREPLY[@]}"; do
        [[ $word != "${joined[COMP_CWORD]}" ]] || COMPREPLY[index]=${COMPREPLY[index]// /\\ }
        COMPREPLY[index]=${COMPREPLY[index]#"$kept"}
    done
}
"#;

/// Prints completion candidates if a shell's completion script started this process. Returns
/// whether the call was such a request.
pub fn print_candidates_if_shell_asks(args: &[OsString]) -> bool {
    if std::env::var_os(COMPLETION_ENV_VAR).is_none() {
        return false;
    }

    let current_dir = std::env::current_dir().ok();
    let build_command = || {
        let root = build_completion_command();
        if is_completing_an_option(args) { root } else { hide_options(root) }
    };
    let completer = CompleteEnv::with_factory(build_command).var(COMPLETION_ENV_VAR);
    // A request that failed was still a request, so its arguments must not be run as a command.
    completer.try_complete(args, current_dir.as_deref()).unwrap_or(true)
}

/// Returns whether the word at the cursor starts with a dash. The shell's words follow `--`. Bash
/// and Zsh pass the word's index in a variable of clap's, and fish ends the line with that word.
fn is_completing_an_option(args: &[OsString]) -> bool {
    let mut words = args.iter().skip_while(|arg| *arg != "--").skip(1);
    let index = std::env::var("_CLAP_COMPLETE_INDEX").ok();
    let word = match index.and_then(|index| index.parse().ok()) {
        Some(index) => words.nth(index),
        None => words.last(),
    };
    word.is_some_and(|word| word.as_encoded_bytes().starts_with(b"-"))
}

/// Hides all options, so that they do not bury the names. clap still offers hidden options where
/// it has nothing else to offer.
fn hide_options(mut command: clap::Command) -> clap::Command {
    // Building adds `--help`, and copies the global options into the subcommands.
    command.build();
    command
        .mut_args(|arg| if arg.is_positional() { arg } else { arg.hide(true) })
        .mut_subcommands(hide_options)
}

/// Builds the command tree for completion, including `help` and `version`, which clap does not
/// parse.
fn build_completion_command() -> clap::Command {
    let root = add_completers_to_command_tree(super::build_clap_command(), "")
        .disable_help_subcommand(true);
    let topic_names: Vec<_> = root
        .get_subcommands()
        .map(clap::Command::get_name)
        .chain(help_overview::HELP_TOPICS.map(|(topic, _)| topic))
        .map(str::to_owned)
        .collect();
    let topics =
        ArgValueCandidates::new(move || topic_names.iter().map(CompletionCandidate::new).collect());

    let help = clap::Command::new("help").arg(clap::Arg::new("topic").add(topics));
    root.subcommands([help, clap::Command::new("version")])
}

type ListNamesFn = fn(&Context) -> Vec<String>;

/// Adds completion of object names to the arguments of `command` and of its subcommands. `parent`
/// is the name of the parent command, or empty for the root.
fn add_completers_to_command_tree(command: clap::Command, parent: &str) -> clap::Command {
    let name = command.get_name().to_owned();
    let command = command.mut_args(|arg| add_completer_to_arg(arg, &name, parent));
    command.mut_subcommands(|subcommand| add_completers_to_command_tree(subcommand, &name))
}

fn add_completer_to_arg(arg: clap::Arg, command_name: &str, parent: &str) -> clap::Arg {
    // `attach -i` names a new interface, so do not offer the existing names.
    if command_name == "attach" && arg.get_id() == "ifname" {
        return arg;
    }
    // The candidates for LINK depend on the prefix that has been typed.
    if arg.get_id() == "link" {
        return arg.add(ArgValueCompleter::new(complete_link_arg));
    }

    if let Some(keywords) = list_keywords_for_arg(command_name, &arg) {
        let candidates = move || keywords.iter().map(CompletionCandidate::new).collect();
        return arg.add(ArgValueCandidates::new(candidates));
    }

    match name_lister_for_arg(parent, arg.get_id().as_str()) {
        Some(list_names) => arg.add(ArgValueCandidates::new(move || list_candidates(list_names))),
        None => arg,
    }
}

fn list_keywords_for_arg(command_name: &str, arg: &clap::Arg) -> Option<Vec<&'static str>> {
    match (command_name, arg.get_id().as_str()) {
        ("attach", "addresses") => Some(vec!["auto", "dhcp", "dhcp6", "slaac", "none"]),
        (_, "transport") => Some(FabricTransport::ALL.map(FabricTransport::as_str).into()),
        _ => list_option_keywords(arg),
    }
}

/// Returns the function that lists the candidates for the argument whose clap ID is `argument`.
/// `parent` is the command above the argument's command: `tunnel` for `tunnel del`, and `netpipe`
/// for `trace`.
fn name_lister_for_arg(parent: &str, argument: &str) -> Option<ListNamesFn> {
    Some(match (parent, argument) {
        (_, "target" | "targets") => completion::list_container_and_netns_names,
        ("netpipe", "from" | "to") => completion::list_trace_endpoints,
        ("netns", "name") => completion::list_netns_names_except_routers,
        ("tunnel" | "peer", "name") => completion::list_tunnels,
        (_, "nic" | "dev" | "ports") => completion::list_non_bridge_non_netpipe_links,
        (_, "bridge") | ("bridge", "name") => completion::list_bridges,
        (_, "network") | ("network", "name") => completion::list_networks,
        (_, "ifname") => completion::list_attached_ifnames,
        ("host", "name") => completion::list_host_names_in_store,
        ("service", "name") => completion::list_services,
        // The name in `netpipe dns NAME`.
        ("netpipe", "name") => list_dns_names,
        // The object in `netpipe agent pause` and `netpipe agent resume`.
        (_, "thing") => completion::list_agent_pause_candidates,
        (_, "tenant") => completion::list_tenants,
        _ => return None,
    })
}

fn list_dns_names(ctx: &Context) -> Vec<String> {
    let tables = NameTablesByTenant::read(ctx);
    let names = tables
        .iter()
        .flat_map(NameTablesByTenant::all_name_tables)
        .flat_map(netpipe_dns::NameTable::list_answerable_name_records)
        .map(|record| record.name.clone());
    BTreeSet::from_iter(names).into_iter().collect()
}

/// Completes a `LINK` argument, including the name after a prefix such as `macvlan:`.
fn complete_link_arg(input: &OsStr) -> Vec<CompletionCandidate> {
    let input = input.to_str().unwrap_or_default();
    // For the input `net:sh`, `kind` is `net:` and `name_prefix` is `sh`. Without a colon, `kind`
    // is empty.
    let name_start = input.find(':').map_or(0, |colon| colon + 1);
    let (kind, name_prefix) = input.split_at(name_start);
    let list_names: ListNamesFn = match kind {
        "" => completion::list_attachable_links,
        "net:" => completion::list_networks,
        "veth:" => completion::list_container_and_netns_names,
        "bridge:" | "ovs:" => completion::list_bridges,
        _ => completion::list_non_bridge_non_netpipe_links,
    };

    read_names_from_store(list_names)
        .into_iter()
        .filter(|name| name.starts_with(name_prefix))
        .map(|name| CompletionCandidate::new(format!("{kind}{name}")))
        .collect()
}

fn list_candidates(list_names: ListNamesFn) -> Vec<CompletionCandidate> {
    read_names_from_store(list_names).into_iter().map(CompletionCandidate::new).collect()
}

fn read_names_from_store(list_names: ListNamesFn) -> Vec<String> {
    // Parse a dummy command line, so that the global options get their defaults from the
    // environment.
    let Ok(cli) = super::parse_args(&["netpipe", "list"].map(OsString::from)) else {
        return Vec::new();
    };

    match cli.global.build_context(StoreAccessMode::Read, Interrupt::default()) {
        Ok(ctx) => list_names(&ctx),
        Err(_) => Vec::new(),
    }
}
