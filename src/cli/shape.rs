//! `netpipe shape`

use clap::Args;

use super::Run;
use super::view::view;
use netpipe_attach::shape;
use netpipe_base::{Error, Result};
use netpipe_console::output::{Output, Tone};
use netpipe_context::{Context, Purpose};
use netpipe_registry::hooks::{HookRequest, HookTarget, ShapeHook};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, Shape as Wanted, Target, TargetArg, commas};
use netpipe_topology::hooks::HookEffect;

/// Limit bandwidth, or add delay or packet loss, on a container's interface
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
  netpipe shape web eth1 --delay 100ms --jitter 10ms --loss 0.1%
  netpipe shape web eth1
  netpipe shape web eth1 --clear
  netpipe shape")]
pub struct Shape {
    /// The container or other target, as in `netpipe attach`
    target: Option<TargetArg>,
    /// The interface in the container [default for a change: the only interface that netpipe
    /// created]
    #[arg(value_name = "IFNAME")]
    ifname: Option<IfName>,
    #[command(flatten)]
    shape: Wanted,
    /// Remove all traffic shaping from the interface
    #[arg(long, conflicts_with_all = Wanted::names())]
    clear: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

view! {
    View of record: AttachmentRecord {
        host: &'a str = &record.owner.host,
        target: String = record.owner.target.to_string(),
        ifname: &'a str = record.owner.ifname.as_str(),
        shape: Option<&'a Wanted> = record.shape.as_ref(),
    }
}

impl Run for Shape {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(self.dry_run || !self.clear && self.shape.is_empty())
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let wanted = self.shape;
        let changes = self.clear || !wanted.is_empty();
        let here = |arg| ctx.target_here(&ctx.meant(arg)?);
        let target = self.target.as_ref().map(here).transpose()?;
        match (&target, &self.ifname) {
            (Some(target), ifname) if changes => {
                let shape = (!self.clear).then(|| wanted.validated()).transpose()?;
                let only = || shape::only_interface(ctx, target);
                let ifname = ifname.clone().map_or_else(only, Ok)?;
                self.set(ctx, out, target, &ifname, shape)
            }
            _ if changes => Err(Error::usage("no target is specified").hint(
                "specify a target: netpipe shape TARGET …; `netpipe list` shows the targets",
            )),
            _ if self.dry_run => Err(Error::usage("--dry-run needs a change to show")
                .hint("add an option such as --rate 10mbit, or --clear")),
            (Some(target), Some(ifname)) => show(ctx, out, target, ifname),
            (target, _) => list(ctx, out, target.as_ref()),
        }
    }
}

impl Shape {
    pub fn describe_hook(
        &self,
        resolve_target: impl Fn(&TargetArg) -> Result<HookTarget>,
    ) -> Result<Option<HookRequest>> {
        let Some(target) = &self.target else {
            return Ok(None);
        };
        Ok(Some(HookRequest::Shape(ShapeHook {
            target: resolve_target(target)?,
            ifname: self.ifname.clone(),
            shape: (!self.clear).then(|| self.shape.validated()).transpose()?,
        })))
    }

    fn set(
        &self,
        ctx: &Context,
        out: &Output,
        target: &Target,
        ifname: &IfName,
        shape: Option<Wanted>,
    ) -> Result<()> {
        if self.dry_run {
            return out.commands(shape::dry_run(ctx, target, ifname, shape));
        }
        print_outcome(&shape::set(ctx, target, ifname, shape)?, out);
        Ok(())
    }
}

fn print_outcome(done: &shape::Outcome, out: &Output) {
    let view = View::from(&done.record);
    let verb = match (done.changed, view.shape) {
        (false, _) => "unchanged",
        (true, Some(_)) => "shaped",
        (true, None) => "cleared",
    };
    let what = view.shape.map(|shape| format!(": {shape}"));
    out.line(&format!(
        "{verb}: {} {}{}",
        view.target,
        view.ifname,
        what.unwrap_or_default()
    ));
    let mut shown = serde_json::json!(view);
    shown["changed"] = done.changed.into();
    out.json(&shown);
}

pub fn report_hook(effects: &[HookEffect], out: &Output) {
    for effect in effects {
        if let HookEffect::Shaped(outcome) = effect {
            print_outcome(outcome, out);
        }
    }
}

fn show(ctx: &Context, out: &Output, target: &Target, ifname: &IfName) -> Result<()> {
    let (record, drift) = shape::show(ctx, target, ifname)?;
    let view = View::from(&record);
    let shape = commas(view.shape);
    out.line(&format!("{} {}: {shape}", view.target, view.ifname));
    if let Some(drift) = &drift {
        out.field("drift", out.toned(Tone::Bad, drift));
    }
    let mut shown = serde_json::json!(view);
    shown["drift"] = drift.into();
    out.json(&shown);
    Ok(())
}

fn list(ctx: &Context, out: &Output, target: Option<&Target>) -> Result<()> {
    let all = shape::list(ctx, target)?;
    let row = |view: &View<'_>| {
        let shape = commas(view.shape);
        vec![view.target.clone(), view.ifname.to_owned(), shape]
    };
    out.list("TARGET IFNAME SHAPE", all.iter().map(View::from), row);
    Ok(())
}
