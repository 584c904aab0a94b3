//! `netpipe completions`, and the answers to the shells that have its script.

use std::ffi::OsString;

use clap::Args;
use clap::builder::PossibleValuesParser;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

use super::output::Output;
use super::quick;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::hints::complete;
use crate::sys::signal::Interrupt;

/// By this variable the script asks: it names the shell.
const ASKED: &str = "NETPIPE_COMPLETE";

/// Print shell completions
///
/// The script asks netpipe, so that containers, bridges and networks are completed too.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe completions bash > /usr/share/bash-completion/completions/netpipe
  netpipe completions zsh > /usr/share/zsh/vendor-completions/_netpipe
  netpipe completions fish > /usr/share/fish/vendor_completions.d/netpipe.fish")]
pub struct Completions {
    /// The shell
    #[arg(value_parser = PossibleValuesParser::new(["bash", "zsh", "fish"]))]
    shell: String,
}

impl Completions {
    pub fn run(self, out: &Output) -> Result<()> {
        let shells = Shells::builtins();
        let shell = shells.completer(&self.shell);
        let shell = shell.ok_or_else(|| Error::usage("no such shell"))?;
        let mut script = Vec::new();
        shell
            .write_registration(ASKED, "netpipe", "netpipe", "netpipe", &mut script)
            .map_err(|error| Error::failed("cannot write the script").because(error))?;
        out.raw(&script);
        Ok(())
    }
}

/// Answers a shell, if one asks; whether it did.
pub fn answer(words: &[OsString]) -> bool {
    let asked = std::env::var_os(ASKED).is_some();
    let here = std::env::current_dir().ok();
    let all = CompleteEnv::with_factory(|| named(super::command(), "")).var(ASKED);
    asked && all.try_complete(words, here.as_deref()).unwrap_or(true)
}

/// Reads names from this host.
type Names = fn(&Context) -> Vec<String>;

/// The command with the names that its arguments may have.
fn named(command: clap::Command, parent: &str) -> clap::Command {
    let name = command.get_name().to_owned();
    let command = command.mut_args(|arg| match names(parent, arg.get_id().as_str()) {
        Some(names) => arg.add(ArgValueCandidates::new(move || candidates(names))),
        None => arg,
    });
    command.mut_subcommands(|below| named(below, &name))
}

fn names(parent: &str, argument: &str) -> Option<Names> {
    Some(match (parent, argument) {
        (_, "target") => complete::targets,
        (_, "link") => complete::plugs,
        (_, "bridge") | ("bridge", "name") => complete::bridges,
        (_, "network") | ("network", "name") => complete::networks,
        _ => return None,
    })
}

fn candidates(names: Names) -> Vec<CompletionCandidate> {
    // With the variables that give options their defaults.
    let cli = quick::parse(&["netpipe", "list"].map(OsString::from));
    let ctx = cli.and_then(|cli| cli.global.context(Interrupt::default()).ok());
    let names = ctx.map(|ctx| names(&ctx.reading())).unwrap_or_default();
    names.into_iter().map(CompletionCandidate::new).collect()
}
