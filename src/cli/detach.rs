//! The `netpipe detach` command, which disconnects a container from a network.
//!
//! Finding nothing to detach is normally not an error, so that the command can be repeated.

use clap::Args;

use super::RunCommand;
use super::output_view::AttachmentView;
use netpipe_attach::detach::{self, DetachOutcome, InterfaceSelector, dry_run, select};
use netpipe_attach::name_claims::release::release_names_of_detached;
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::hints::spelling;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_spec::{
    AttachmentSearchTerm, AttachmentSelectorArg, Target, TargetArg, comma_list_or_dash,
};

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
  netpipe detach web np0
  netpipe detach web br0
  netpipe detach 10.0.0.5
  netpipe detach web --all
  netpipe detach host")]
pub struct DetachCommand {
    /// The container or other target, as in `netpipe attach`, or the address of an attachment
    target: AttachmentSelectorArg,
    /// The interface in the container, or its link, network or address; required if the container
    /// has several attachments
    #[arg(conflicts_with = "all")]
    ifname: Option<AttachmentSearchTerm>,
    /// Disconnect all interfaces that netpipe created
    #[arg(long)]
    all: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

enum DetachScope {
    Interfaces(Target, InterfaceSelector),
    /// Nothing is selected, because no interface of this target matches the IFNAME argument.
    NoInterface(Target),
    /// Nothing is selected, because no attachment has this address or host interface name.
    NoTarget(AttachmentSearchTerm),
}

impl RunCommand for DetachCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(self.dry_run)
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        // When Docker Compose runs this command, `TARGET` may name a Compose service, and each
        // container of that service is detached.
        let containers = match &self.target {
            AttachmentSelectorArg::Target(TargetArg::Exact(target)) => {
                ctx.compose_service_containers(target)
            }
            _ => None,
        };
        let Some(containers) = containers else {
            return self.detach_target(ctx, &self.target, out);
        };

        for container in containers {
            self.detach_target(
                ctx,
                &AttachmentSelectorArg::Target(TargetArg::Exact(container)),
                out,
            )?;
        }
        Ok(())
    }
}

impl DetachCommand {
    /// Detaches what `target_arg` selects. That is the TARGET argument, or one container of the
    /// Compose service that TARGET names.
    fn detach_target(
        &self,
        ctx: &Context,
        target_arg: &AttachmentSelectorArg,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let scope = self.select_attachments(ctx, target_arg)?;
        if self.dry_run {
            let commands = match &scope {
                DetachScope::Interfaces(target, selector) => {
                    dry_run::plan_detach_commands(ctx, target, selector)
                }
                DetachScope::NoInterface(_) | DetachScope::NoTarget(_) => Ok(Vec::new()),
            };
            return out.print_dry_run_commands(commands);
        }

        let (target_name, outcome) = match scope {
            DetachScope::Interfaces(target, selector) => {
                let outcome = detach::detach_interfaces(ctx, &target, &selector)?;
                if let Err(error) = release_names_of_detached(ctx, &outcome.removed) {
                    ctx.warn(format!("its names stay reserved for this host: {error}"));
                }
                (target.to_string(), outcome)
            }
            DetachScope::NoInterface(target) => {
                let attached_ifnames = detach::list_target_ifnames(ctx, &target)?;
                let outcome = DetachOutcome { removed: Vec::new(), others: attached_ifnames };
                (target.to_string(), outcome)
            }
            DetachScope::NoTarget(term) => (term.to_string(), DetachOutcome::default()),
        };

        print_outcome(&target_name, &outcome, out);
        Ok(())
    }

    fn select_attachments(
        &self,
        ctx: &Context,
        target_arg: &AttachmentSelectorArg,
    ) -> Result<DetachScope> {
        let target = match target_arg {
            AttachmentSelectorArg::Target(arg) => ctx.resolve_target_arg(arg)?,
            // The argument does not have the syntax of a target, as with the address `fd00::5`.
            AttachmentSelectorArg::Name(term) => {
                let scope = self.select_by_search_term(ctx, term)?;
                return Ok(scope.unwrap_or_else(|| DetachScope::NoTarget(term.clone())));
            }
        };

        // Any bare word parses as a target. If the word names neither a container nor a target with
        // attachments, try it as a search term.
        if let Some(term) = ctx.unknown_target_to_search_term(&target)?
            && let Some(scope) = self.select_by_search_term(ctx, &term)?
        {
            return Ok(scope);
        }

        self.select_interfaces_of_target(ctx, target)
    }

    /// Selects the interface of `target` that the IFNAME argument refers to. Without IFNAME, selects
    /// all interfaces with `--all`, and otherwise the only interface.
    fn select_interfaces_of_target(&self, ctx: &Context, target: Target) -> Result<DetachScope> {
        let Some(term) = &self.ifname else {
            let selector = if self.all { InterfaceSelector::All } else { InterfaceSelector::Only };
            return Ok(DetachScope::Interfaces(target, selector));
        };

        let Some(ifname) = select::resolve_search_term_to_ifname(ctx, &target, term)? else {
            // No interface matches. If the reason is a typo in the target's name, the user gets an
            // error instead of "nothing to detach".
            spelling::reject_misspelled_target(ctx, &target)?;
            return Ok(DetachScope::NoInterface(target));
        };
        Ok(DetachScope::Interfaces(target, InterfaceSelector::Named(ifname)))
    }

    /// Selects the attachment that has `term` as its address or host interface name. With `--all`,
    /// selects all interfaces of that attachment's target. Returns `None` if nothing matches.
    fn select_by_search_term(
        &self,
        ctx: &Context,
        term: &AttachmentSearchTerm,
    ) -> Result<Option<DetachScope>> {
        let Some(owner) =
            select::select_by_address_or_host_ifname(ctx, term, self.ifname.as_ref())?
        else {
            return Ok(None);
        };

        let selector =
            if self.all { InterfaceSelector::All } else { InterfaceSelector::Named(owner.ifname) };
        Ok(Some(DetachScope::Interfaces(owner.target, selector)))
    }
}

fn print_outcome(target: &str, outcome: &DetachOutcome, out: &ConsolePrinter) {
    let views: Vec<AttachmentView<'_>> = outcome.removed.iter().map(Into::into).collect();
    out.print_json(&serde_json::json!({ "removed": views }));
    for record in &outcome.removed {
        let target = &record.owner.target;
        let ifname = &record.owner.ifname;
        let link = record.link_name_for_display();
        let freed = comma_list_or_dash(record.addresses_of_both_link_ends());
        let line = format!("detached: {target} {ifname} from {link}, freed {freed}");
        out.print_line(&line);
    }

    if outcome.removed.is_empty() {
        let remaining_text = if outcome.others.is_empty() {
            String::new()
        } else {
            format!(", which has {}", comma_list_or_dash(&outcome.others))
        };
        out.print_line(&format!("nothing to detach: {target}{remaining_text}"));
    }
}
