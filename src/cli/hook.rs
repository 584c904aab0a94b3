//! `netpipe hook`

use std::ffi::OsString;
use std::fmt::Display;
use std::process::ExitCode;

use clap::Args;

use super::output::Output;
use super::{Global, attach};
use crate::engines::hook;
use crate::error::Result;
use crate::ops::dns::start::Listing;
use crate::spec::NetworkName;

/// Connect a container that is just starting; container engines call this
///
/// An OCI hook for the stage createRuntime: it reads the state of the container from standard input
/// and connects it before its first instruction. `netpipe setup` registers it with the engines. The
/// container asks for its links by devices, labels or annotations; what was attached by hand is
/// connected again. If a link cannot be made, the container does not start.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Labels (Docker) or annotations (Podman) of the container:
  netpipe.attach    LINK ADDRESS… and options as for `netpipe attach`, one link a line; lines
                    that start with # are comments
  netpipe.address   the address in the network of a device netpipe/net=NETWORK
  netpipe.in        who may connect to the container, such as '5432 from api'
  netpipe.out       where it may connect outside its tenant, such as 'api.example.com:443'
  netpipe.optional  true: start the container even if it cannot be connected
  netpipe.service   the services of its tenant that it is a backend of, such as api; NAME:PORT only
                    announces a port in a shared store
  netpipe.publish   its published ports, such as 8080:80, or fabric:443:8000 for every host
  netpipe.dns       false: leave its DNS servers as they are. Otherwise it asks the agent first, if
                    the bridge has an address, and unless it was given servers of its own

Examples:
  docker run --device netpipe/net=lan IMAGE
  docker run --device netpipe/net=label --label netpipe.attach='br0 10.0.0.5/24' IMAGE
  podman run --annotation netpipe.attach='br0 10.0.0.5/24' IMAGE")]
pub struct Hook {
    /// The network of the device that the container has
    network: Option<NetworkName>,
    #[arg(long = Listing::OPTION, hide = true)]
    listing: Option<String>,
}

/// The exit status for a failure of the program: none for a hook that nobody has asked for.
pub fn status(words: &[OsString], error: &dyn Display, status: u8) -> ExitCode {
    let is_hook = words.get(1).is_some_and(|word| word == "hook");
    match is_hook && hook::is_excused(&error.to_string()) {
        true => ExitCode::SUCCESS,
        false => ExitCode::from(status),
    }
}

impl Hook {
    pub fn run(self, global: &Global, out: &Output) -> Result<()> {
        if let Some(json) = &self.listing {
            return hook::list_agent(json);
        }
        let outcomes = hook::run(global, self.network.as_ref(), &|text| out.warn(text))?;
        outcomes
            .iter()
            .for_each(|outcome| attach::line(outcome, out));
        Ok(())
    }
}
