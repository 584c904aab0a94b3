//! `netpipe detach`

use clap::Args;

use super::Run;
use super::view::AttachmentView;
use netpipe_attach::detach::{self, Outcome, Which, preview, select};
use netpipe_base::Result;
use netpipe_console::output::Output;
use netpipe_context::hints::spelling;
use netpipe_context::{Context, Purpose};
use netpipe_spec::{ListedName, Target, TargetArg, TargetOrName, commas};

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
  netpipe detach web br0
  netpipe detach 10.0.0.5
  netpipe detach web --all
  netpipe detach host")]
pub struct Detach {
    /// The container or other target, as in `netpipe attach`, or the address of an attachment
    target: TargetOrName,
    /// The interface in the container, or its link, network or address; required if the container
    /// has several attachments
    #[arg(conflicts_with = "all")]
    ifname: Option<ListedName>,
    /// Disconnect all interfaces that netpipe created
    #[arg(long)]
    all: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// What the arguments select.
enum DetachScope {
    Interfaces(Target, Which),
    NoInterface(Target),
    NoTarget(ListedName),
}

impl Detach {
    fn select_attachments(&self, ctx: &Context, target: &TargetOrName) -> Result<DetachScope> {
        let target = match target {
            TargetOrName::Target(arg) => ctx.meant(arg)?,
            TargetOrName::Name(name) => {
                let scope = self.select_by_name(ctx, name)?;
                return Ok(scope.unwrap_or_else(|| DetachScope::NoTarget(name.clone())));
            }
        };
        if let Some(name) = ctx.reinterpret_target(&target)?
            && let Some(scope) = self.select_by_name(ctx, &name)?
        {
            return Ok(scope);
        }

        let which = match &self.ifname {
            Some(name) => select::select_interface(ctx, &target, name)?.map(Which::Named),
            None if self.all => Some(Which::All),
            None => Some(Which::Only),
        };
        let Some(which) = which else {
            spelling::refuse_typo(ctx, &target)?;
            return Ok(DetachScope::NoInterface(target));
        };
        Ok(DetachScope::Interfaces(target, which))
    }

    fn select_by_name(&self, ctx: &Context, name: &ListedName) -> Result<Option<DetachScope>> {
        let owner = select::select_owner(ctx, name, self.ifname.as_ref())?;
        Ok(owner.map(|owner| {
            let which = if self.all {
                Which::All
            } else {
                Which::Named(owner.ifname)
            };
            DetachScope::Interfaces(owner.target, which)
        }))
    }
}

impl Run for Detach {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let containers = match &self.target {
            TargetOrName::Target(TargetArg::Exact(target)) => ctx.expand_service(target),
            _ => None,
        };
        let Some(containers) = containers else {
            return self.detach_target(ctx, &self.target, out);
        };

        for container in containers {
            self.detach_target(ctx, &TargetOrName::Target(TargetArg::Exact(container)), out)?;
        }
        Ok(())
    }
}

impl Detach {
    fn detach_target(&self, ctx: &Context, target: &TargetOrName, out: &Output) -> Result<()> {
        let (target, outcome) = match self.select_attachments(ctx, target)? {
            DetachScope::Interfaces(target, which) if self.dry_run => {
                return out.commands(preview::commands(ctx, &target, &which));
            }
            _ if self.dry_run => return out.commands(Ok(Vec::new())),
            DetachScope::Interfaces(target, which) => {
                (target.to_string(), detach::detach(ctx, &target, &which)?)
            }
            DetachScope::NoInterface(target) => {
                let outcome = Outcome {
                    removed: Vec::new(),
                    others: detach::list_ifnames(ctx, &target)?,
                };
                (target.to_string(), outcome)
            }
            DetachScope::NoTarget(name) => (name.to_string(), Outcome::default()),
        };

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
