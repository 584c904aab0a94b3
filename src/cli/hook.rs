//! The `netpipe hook` command, the OCI hook that connects a container while it starts.
//!
//! The runtime calls it after it has created the container's namespaces, and before the program
//! starts.

use std::ffi::OsString;
use std::fmt::Display;
use std::process::ExitCode;

use clap::Args;

use super::attach;
use netpipe_base::Result;
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_plugins::oci_hook;
use netpipe_plugins::oci_hook::dns::PrependAgentNameserverEdit;
use netpipe_spec::NetworkName;

/// Connect a container while it starts (called by container engines)
///
/// This command is an OCI hook for the createRuntime stage. It reads the container's state from
/// standard input, and connects the container before its program starts. `netpipe setup` registers
/// the hook with the engines. A container requests links with devices, labels or annotations, and
/// links that were attached manually are restored. If a link cannot be created, the container does
/// not start.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Labels (Docker) or annotations (Podman) of the container:
  netpipe.attach    LINK ADDRESS… and options as for `netpipe attach`, one link per line; lines
                    that start with # are comments
  netpipe.address   the address in the network of a device netpipe/net=NETWORK
  netpipe.in        the inbound access list of the container, such as '5432 from api'
  netpipe.out       its outbound access list, such as 'api.example.com:443'
  netpipe.optional  true: start the container even if it cannot be connected
  netpipe.service   the services that the container is a backend of, such as api; NAME:PORT only
                    announces a port in a shared store
  netpipe.publish   the published ports, such as 8080:80, or fabric:443:8000 for every host
  netpipe.dns       false: keep the container's DNS servers. Otherwise the agent becomes its first
                    DNS server, if the bridge has an address and no DNS servers were specified
  netpipe.discovery true: the agent answers the reading part of Docker's API at 127.0.0.11:2375, for
                    the container's networks on all hosts

Examples:
  docker run --device netpipe/net=lan busybox ip address
  docker run --device netpipe/net=label \\
      --label netpipe.attach='br0 10.0.0.5/24' busybox ip address
  podman run --annotation netpipe.attach='br0 10.0.0.5/24' busybox ip address")]
pub struct OciHookCommand {
    /// The network of the container's netpipe/net device
    network: Option<NetworkName>,
    #[arg(long = PrependAgentNameserverEdit::CLI_OPTION_NAME, hide = true)]
    listing: Option<String>,
}

/// Returns the exit code for a failed command, normally `status`. If the command is `netpipe hook`
/// and an environment variable tells it to ignore errors, logs the error and returns success.
pub fn log_if_ignorable_and_get_exit_code(
    args: &[OsString],
    error: &dyn Display,
    status: u8,
) -> ExitCode {
    let is_hook = args.get(1).is_some_and(|arg| arg == "hook");
    if is_hook && oci_hook::log_if_ignore_errors_env_is_set(&error.to_string()) {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(status)
    }
}

impl OciHookCommand {
    pub fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        // If the hidden resolv.conf option is given, connect nothing. Only edit the container's
        // resolv.conf, as the option's JSON value describes.
        if let Some(json) = &self.listing {
            return oci_hook::run_deferred_resolv_conf_edit(json);
        }

        let outcomes =
            oci_hook::connect_starting_container(global, self.network.as_ref(), &|text| {
                out.print_warning(text);
            })?;
        for outcome in &outcomes {
            attach::print_outcome(outcome, out);
        }
        Ok(())
    }
}
