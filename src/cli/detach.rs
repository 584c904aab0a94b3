//! `netpipe detach`

use clap::Args;

use super::Run;
use super::view::AttachmentView;
use netpipe_attach::detach::{self, Which, preview};
use netpipe_base::Result;
use netpipe_console::output::Output;
use netpipe_context::{Context, Purpose};
use netpipe_spec::{IfName, TargetArg, commas};

/// Disconnect a container from a network
///
/// Removes the links, addresses and firewall rules that netpipe created, releases the addresses,
/// and restores the default route. Detaching either end of a veth pair removes both ends. A network
/// interface that was moved into the container returns to the host. The command also works for
/// containers that were removed.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe detach web
  netpipe detach web eth1
  netpipe detach web --all
  netpipe detach host")]
pub struct Detach {
    /// The container or other target, as in `netpipe attach`
    target: TargetArg,
    /// The interface in the container; required if it has several attachments
    #[arg(conflicts_with = "all")]
    ifname: Option<IfName>,
    /// Disconnect all interfaces that netpipe created
    #[arg(long)]
    all: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Run for Detach {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let target = ctx.meant(&self.target)?;
        let which = match self.ifname {
            Some(ifname) => Which::Named(ifname),
            None if self.all => Which::All,
            None => Which::Only,
        };
        if self.dry_run {
            return out.commands(preview::commands(ctx, &target, &which));
        }
        let outcome = detach::detach(ctx, &target, &which)?;
        let views: Vec<AttachmentView<'_>> = outcome.removed.iter().map(Into::into).collect();
        out.json(&serde_json::json!({ "removed": views }));
        for record in &outcome.removed {
            let (target, ifname) = (&record.owner.target, &record.owner.ifname);
            let (link, freed) = (record.plug(), commas(record.all_addresses()));
            let line = format!("detached: {target} {ifname} from {link}, freed {freed}");
            out.line(&line);
        }
        if outcome.removed.is_empty() {
            let others = match outcome.others.is_empty() {
                true => String::new(),
                false => format!(", which has {}", commas(&outcome.others)),
            };
            out.line(&format!("nothing to detach: {target}{others}"));
        }
        Ok(())
    }
}
