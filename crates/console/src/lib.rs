//! The global options, the output and the logging that all subcommands share. This crate must not
//! know any subcommand.
//!
//! Start reading at `output::ConsolePrinter`.

mod log_line;
pub mod logging;
pub mod output;
pub mod table_layout;

use std::ops::{Deref, RangeInclusive};

use clap::{ArgAction, Args};

use crate::output::ConsolePrinter;
use netpipe_base::Result;
use netpipe_context::{Context, HostGlobalOptions};

/// Options of every subcommand.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalOptions {
    /// Print JSON with stable field names
    #[arg(long, global = true)]
    pub json: bool,
    /// Print each step on stderr; -vv prints more details
    #[arg(short, long, global = true, action = ArgAction::Count)]
    pub verbose: u8,
    #[command(flatten)]
    pub host: HostGlobalOptions,
}

impl Deref for GlobalOptions {
    type Target = HostGlobalOptions;

    fn deref(&self) -> &HostGlobalOptions {
        &self.host
    }
}

pub fn run_and_print_warnings(
    ctx: Context,
    out: &ConsolePrinter,
    work: impl FnOnce(&Context) -> Result<()>,
) -> Result<()> {
    let outcome = work(&ctx);
    ctx.refresh_local_copy_and_print_warnings(&|warning| out.print_warning(warning), outcome)
}

/// Returns a parser for a time in whole seconds within `bounds`, such as `90`, `90s` or `1m30s`.
pub fn seconds_parser<T: From<u32>>(
    bounds: RangeInclusive<u32>,
) -> impl Fn(&str) -> std::result::Result<T, String> + Clone {
    move |text| match netpipe_spec::parse_duration_as_seconds(text) {
        Some(seconds) if bounds.contains(&seconds) => Ok(seconds.into()),
        Some(seconds) => Err(format!("{seconds} is not in {bounds:?}")),
        None => Err("write a number of seconds, such as 90 or 1m30s".into()),
    }
}
