//! `netpipe dhcp`

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use serde_json::json;

use super::Run;
use super::view::AttachmentView;
use netpipe_attach::dhcp::holding::End;
use netpipe_attach::dhcp::{self, hold};
use netpipe_base::{Result, now};
use netpipe_console::output::{Output, Tone, columns};
use netpipe_context::{Context, Purpose};
use netpipe_registry::lease::{FOREVER, Lease, LeaseKind};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::{IfName, Target, commas};

/// List, renew and release DHCP leases
///
/// The kernel removes an address when its lease expires. A running agent renews every lease in
/// time, and applies changes from the server. Without the agent, `hold` renews the leases of one
/// attachment, and releases them when the container stops, or on SIGINT or SIGTERM. `netpipe attach
/// --hold` does the same right after attaching. `netpipe check --repair` requests an expired lease
/// again, preferring the same address, and restarts the background process of `hold`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  netpipe attach --hold web br0 dhcp
  netpipe dhcp list
  netpipe dhcp hold web
  netpipe dhcp hold --background web eth1
  netpipe dhcp renew web
  netpipe dhcp release web")]
pub enum Dhcp {
    /// List the DHCP leases, their remaining time, and the process that renews them
    #[command(visible_alias = "ls")]
    List {
        /// List only the leases of this target
        target: Option<Target>,
    },
    /// Keep renewing the leases of an attachment until its container stops
    Hold {
        #[command(flatten)]
        which: Which,
        /// Continue in a background process
        #[arg(long)]
        background: bool,
    },
    /// Renew the leases now, keeping the same addresses if possible
    Renew(Which),
    /// Release the leases and remove their addresses, but keep the attachment
    Release(Which),
}

/// The attachment.
#[derive(Debug, Args)]
pub struct Which {
    /// The container or other target, as in `netpipe attach`
    target: Target,
    /// The interface in the container [default: the only interface with leases]
    ifname: Option<IfName>,
}

/// Where the leases of a new attachment are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Manner {
    /// Renew the leases in this process, until the target stops
    Foreground,
    /// Renew the leases in a background process
    Background,
}

#[derive(Serialize)]
struct Row<'a> {
    target: String,
    ifname: &'a str,
    #[serde(flatten)]
    lease: &'a Lease,
    left: Option<u32>,
    holder: Option<u32>,
}

impl Run for Dhcp {
    fn purpose(&self) -> Purpose {
        match self {
            Self::List { .. } => Purpose::Read,
            // A link that was repaired during an outage needs a process that renews its leases.
            Self::Hold { .. } => Purpose::RESTORE,
            _ => Purpose::Claim,
        }
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::List { target } => list(ctx, out, target.as_ref()),
            Self::Hold { which, background } => {
                let manner = match background {
                    true => Manner::Background,
                    false => Manner::Foreground,
                };
                keep(ctx, out, &which.owner(ctx)?, manner)
            }
            Self::Renew(which) => report(dhcp::renew(ctx, &which.owner(ctx)?), "renewed", out),
            Self::Release(which) => {
                report(dhcp::release_all(ctx, &which.owner(ctx)?), "released", out)
            }
        }
    }
}

impl Which {
    fn owner(&self, ctx: &Context) -> Result<Owner> {
        dhcp::owner(
            ctx,
            &ctx.resolve_service(&self.target)?,
            self.ifname.as_ref(),
        )
    }
}

fn report(record: Result<AttachmentRecord>, verb: &str, out: &Output) -> Result<()> {
    let record = record?;
    let (target, ifname) = (&record.owner.target, &record.owner.ifname);
    let addresses = commas(record.leasing.addresses());
    let line = format!("{verb}: {target} {ifname} with {addresses}");
    out.both(&AttachmentView::from(&record), &line);
    Ok(())
}

pub fn keep(ctx: &Context, out: &Output, owner: &Owner, manner: Manner) -> Result<()> {
    let (target, ifname) = (&owner.target, &owner.ifname);
    if manner == Manner::Background {
        let pid = hold::background(ctx, owner)?;
        let shown = json!({ "target": target.to_string(), "ifname": ifname, "holder": pid });
        let line = format!("holding: {target} {ifname} by process {pid}");
        out.both(&shown, &line);
        return Ok(());
    }
    let end = hold::hold(ctx, owner, &|text| out.line(text))?;
    let shown = json!({ "target": target.to_string(), "ifname": ifname, "end": end });
    let why = match end {
        End::Gone => "its target no longer exists",
        End::Detached => "it was detached",
        End::Stopped => "stopped",
    };
    out.both(&shown, &format!("ended: {target} {ifname}: {why}"));
    Ok(())
}

const HEAD: &str = "TARGET IFNAME KIND ADDRESS SERVER LEFT HOLDER";

fn left(seconds: u32, out: &Output) -> String {
    match seconds {
        FOREVER => "forever".to_owned(),
        0 => out.toned(Tone::Bad, "over"),
        left => format!("{left} s"),
    }
}

fn list(ctx: &Context, out: &Output, target: Option<&Target>) -> Result<()> {
    let records = dhcp::list(ctx, target)?;
    let at = now();
    let (mut rows, mut lines) = (Vec::new(), Vec::new());
    for record in &records {
        let holder = hold::renewer(ctx, record);
        let (target, ifname) = (record.owner.target.to_string(), &record.owner.ifname);
        let line = |kind: LeaseKind, lease: Option<&Lease>| {
            let left = lease.map(|lease| left(lease.left(at), out));
            vec![
                target.clone(),
                ifname.to_string(),
                kind.to_string(),
                commas(lease.map(|lease| lease.address)),
                commas(lease.and_then(|lease| lease.server)),
                commas(left),
                commas(holder),
            ]
        };
        for kind in &record.leasing.asks {
            let mut leases = record.leasing.of(*kind).peekable();
            if leases.peek().is_none() {
                lines.push(line(*kind, None));
            }
            lines.extend(leases.map(|lease| line(*kind, Some(lease))));
        }
        rows.extend(record.leasing.leases.iter().map(|lease| Row {
            target: target.clone(),
            ifname: ifname.as_str(),
            left: Some(lease.left(at)).filter(|left| *left != FOREVER),
            holder,
            lease,
        }));
    }
    out.json(&rows);
    out.table(&columns(HEAD), lines);
    Ok(())
}
