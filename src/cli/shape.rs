//! The `netpipe shape` command, which limits bandwidth or adds delay and loss on an interface.
//!
//! Without any setting, the command shows the current shaping instead.

use clap::Args;

use super::RunCommand;
use super::output_view::define_json_view;
use netpipe_attach::shape;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::compose_hooks::{HookCommand, HookTarget, ShapeHook};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Target, TargetArg, TenantName, TrafficShape, comma_list_or_dash};
use netpipe_tenants::lookup;
use netpipe_topology::hooks::ComposeHookOutcome;

/// Limit bandwidth, or add delay or packet loss, for what a container sends
///
/// Downloads are not affected. To limit them, shape the sender, or limit a tenant's external traffic
/// in both directions with `netpipe tenant set TENANT --rate RATE`.
///
/// Each call replaces all previous shaping settings of the interface. netpipe records the settings,
/// so `check` detects a change and `check --repair` restores them, even after the container
/// restarts. `detach` removes the settings, and `attach --exact` keeps them. On a Docker, Podman
/// or CNI network, the settings last until the container stops.
///
/// Without options, netpipe shows the settings of the interface, of all interfaces of the target,
/// or of all interfaces of this host.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Units, as in tc(8):
  RATE     500kbit, 10mbit, 1gbit: bits per second in units of 1000; kibit, mibit: of 1024
  SIZE     1600, 32kb, 1mb: bytes, in units of 1024
  TIME     1.5s, 100ms, 200us
  PERCENT  1%, 0.1%

Direction:
  Shaping affects the packets that the container sends. For both directions of a veth
  pair between two containers, shape both ends.

Queueing disciplines:
  --rate is a tbf (handle 6e71:), the other options are a netem (handle 6e70:), with the
  tbf as its child if there are both. A burst has at least one packet. netpipe never
  changes queueing disciplines that other programs created.

Examples:
  netpipe shape web --rate 10mbit
  netpipe shape web np0 --delay 100ms --jitter 10ms --loss 0.1%
  netpipe shape web np0
  netpipe shape web np0 --clear
  netpipe shape")]
pub struct ShapeCommand {
    /// The container or other target, as in `netpipe attach`
    target: Option<TargetArg>,
    /// The interface in the container [default for a change: the only interface that netpipe
    /// created]
    #[arg(value_name = "IFNAME")]
    ifname: Option<IfName>,
    #[command(flatten)]
    shape: TrafficShape,
    /// Remove all traffic shaping from the interface
    #[arg(long, conflicts_with_all = TrafficShape::option_names())]
    clear: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

define_json_view! {
    ShapingView of record: AttachmentRecord {
        host: &'a str = &record.owner.host,
        target: String = record.owner.target.to_string(),
        ifname: &'a str = record.owner.ifname.as_str(),
        shape: Option<&'a TrafficShape> = record.shape.as_ref(),
    }
}

impl RunCommand for ShapeCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(self.dry_run || !self.requests_shaping_change())
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let target = match &self.target {
            Some(arg) => {
                let named_target = ctx.resolve_target_arg(arg)?;
                Some(ctx.resolve_single_local_target(&named_target)?)
            }
            None => None,
        };

        if self.requests_shaping_change() {
            self.change_shaping(ctx, out, target.as_ref())
                .map_err(|error| add_hint_if_tenant_was_meant(ctx, target.as_ref(), error))
        } else {
            self.show_shaping(ctx, out, target.as_ref())
        }
    }
}

impl ShapeCommand {
    fn requests_shaping_change(&self) -> bool {
        self.clear || !self.shape.is_empty()
    }

    /// Returns the requested settings, or `None` for `--clear`.
    fn validated_shape(&self) -> Result<Option<TrafficShape>> {
        if self.clear {
            return Ok(None);
        }
        Ok(Some(self.shape.validated()?))
    }

    /// Converts this command into a request for a Compose hook. Returns `None` if the command has
    /// no TARGET.
    pub fn build_hook_request(
        &self,
        resolve_target: impl Fn(&TargetArg) -> Result<HookTarget>,
    ) -> Result<Option<HookCommand>> {
        let Some(target) = &self.target else {
            return Ok(None);
        };
        Ok(Some(HookCommand::Shape(ShapeHook {
            target: resolve_target(target)?,
            ifname: self.ifname.clone(),
            shape: self.validated_shape()?,
        })))
    }

    fn change_shaping(
        &self,
        ctx: &Context,
        out: &ConsolePrinter,
        target: Option<&Target>,
    ) -> Result<()> {
        let Some(target) = target else {
            return Err(Error::usage("no target is specified").with_hint(
                "specify a target: netpipe shape TARGET …; `netpipe list` shows the targets",
            ));
        };
        let settings = self.validated_shape()?;
        let ifname = match &self.ifname {
            Some(ifname) => ifname.clone(),
            None => shape::require_only_ifname_of_target(ctx, target)?,
        };

        if self.dry_run {
            return out
                .print_dry_run_commands(shape::dry_run_shaping(ctx, target, &ifname, settings));
        }
        let outcome = shape::set_or_clear_shaping(ctx, target, &ifname, settings)?;
        print_outcome(&outcome, out);
        Ok(())
    }

    fn show_shaping(
        &self,
        ctx: &Context,
        out: &ConsolePrinter,
        target: Option<&Target>,
    ) -> Result<()> {
        if self.dry_run {
            return Err(Error::usage("--dry-run requires a change to show")
                .with_hint("add an option such as --rate 10mbit, or --clear"));
        }
        match (target, &self.ifname) {
            (Some(target), Some(ifname)) => print_interface_shaping(ctx, out, target, ifname),
            _ => print_shaping_table(ctx, out, target),
        }
    }
}

fn print_outcome(outcome: &shape::ShapingOutcome, out: &ConsolePrinter) {
    let view = ShapingView::from(&outcome.record);
    let verb = match (outcome.changed, view.shape) {
        (false, _) => "unchanged",
        (true, Some(_)) => "shaped",
        (true, None) => "cleared",
    };
    let settings_text = view.shape.map(|shape| format!(": {shape}"));
    out.print_line(&format!(
        "{verb}: {} {}{}",
        view.target,
        view.ifname,
        settings_text.unwrap_or_default()
    ));

    if let Some(shape) = view.shape.filter(|_| outcome.changed) {
        out.print_line("  this affects only what the container sends");
        if shape.rate.is_some() {
            out.print_line(&format!("  {}", describe_download_limit(&outcome.record)));
        }
    }

    let mut json = serde_json::json!(view);
    json["changed"] = outcome.changed.into();
    out.print_json(&json);
}

fn add_hint_if_tenant_was_meant(ctx: &Context, target: Option<&Target>, error: Error) -> Error {
    if let Some(Target::Container(name)) = target
        && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable)
        && let Ok(tenants) = lookup::tenant_names_with_network_or_router(ctx)
        && let Some(tenant) = tenants.iter().find(|tenant| tenant.as_str() == name.as_str())
    {
        let command = command!("netpipe tenant set", tenant, "--rate RATE");
        return error.replace_hints(format!("`{tenant}` is a tenant; to limit it: {command}"));
    }
    error
}

fn describe_download_limit(record: &AttachmentRecord) -> String {
    let tenant = record.tenant.as_ref().map_or("TENANT", TenantName::as_str);
    format!(
        "to limit downloads, shape the sender, or a whole tenant: {}",
        command!("netpipe tenant set", tenant, "--rate RATE")
    )
}

pub fn print_compose_hook_outcomes(hook_outcomes: &[ComposeHookOutcome], out: &ConsolePrinter) {
    for hook_outcome in hook_outcomes {
        if let ComposeHookOutcome::Shaped(outcome) = hook_outcome {
            print_outcome(outcome, out);
        }
    }
}

fn print_interface_shaping(
    ctx: &Context,
    out: &ConsolePrinter,
    target: &Target,
    ifname: &IfName,
) -> Result<()> {
    let (record, drift) = shape::read_shaping_with_drift(ctx, target, ifname)?;
    let view = ShapingView::from(&record);
    let shape = comma_list_or_dash(view.shape);
    out.print_line(&format!("{} {}: {shape}", view.target, view.ifname));
    if let Some(drift) = &drift {
        out.print_field("drift", out.colourize(StatusColour::Bad, drift));
    }

    let mut json = serde_json::json!(view);
    json["drift"] = drift.into();
    out.print_json(&json);
    Ok(())
}

fn print_shaping_table(ctx: &Context, out: &ConsolePrinter, target: Option<&Target>) -> Result<()> {
    let records = shape::list_shaped_interfaces(ctx, target)?;
    let format_row = |view: &ShapingView<'_>| {
        let shape = comma_list_or_dash(view.shape);
        vec![view.target.clone(), view.ifname.to_owned(), shape]
    };
    out.print_json_or_table(
        "TARGET IFNAME SHAPE",
        records.iter().map(ShapingView::from),
        format_row,
    );
    Ok(())
}
