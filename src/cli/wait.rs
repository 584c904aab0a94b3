//! The `netpipe wait` command, which waits inside a container for an interface.

use std::time::Duration;

use clap::Args;

use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::targets::interface_wait;
use netpipe_spec::IfName;
use netpipe_sys::signal::Interrupt;

/// Wait inside a container until an interface is ready
///
/// Use this command in a container's entry point. It returns when the interface exists, is up and
/// has carrier. It needs no privileges, container engine or state directory.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  sh -c 'netpipe wait --timeout 30 && exec my-server'")]
pub struct WaitForInterfaceCommand {
    /// The interface to wait for [default: np0 or eth1, the first names that `netpipe attach`
    /// assigns]
    #[arg(short = 'i', long, value_name = "NAME")]
    ifname: Option<IfName>,
    /// The maximum time to wait; 0 checks once [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = seconds_parser::<u64>(0..=31_536_000))]
    timeout: Option<u64>,
}

impl WaitForInterfaceCommand {
    /// Waits for the interface. Prints nothing without `--json`, because stdout belongs to the
    /// container's program.
    pub fn run(self, out: &ConsolePrinter) -> Result<()> {
        let interrupt = Interrupt::install_handlers()?;
        let timeout = self.timeout.map(Duration::from_secs);
        let names = match self.ifname {
            Some(name) => vec![name],
            None => vec![IfName::np_numbered(0), IfName::eth_numbered(1)],
        };

        let ready = interface_wait::wait_until_any_ready(&names, timeout, &interrupt)?;
        out.print_json(&serde_json::json!({ "ifname": ready, "ready": true }));
        Ok(())
    }
}
