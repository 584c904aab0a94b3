//! `netpipe show`

use clap::Args;

use super::Run;
use super::view::{Surroundings, shim_name, toned_state};
use netpipe_attach::check::{self, Checked, Checker};
use netpipe_base::{Result, now};
use netpipe_console::output::{Output, Tone};
use netpipe_context::{Context, Purpose};
use netpipe_observe::list::link_of;
use netpipe_registry::lease::FOREVER;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::NARROWED;
use netpipe_spec::{IfName, TargetArg, commas, shown};

/// Show the details of a container's attachments, and any differences from the records
///
/// The state is `active`. It is `pending` or `detaching` while a command changes the attachment, or
/// after such a command was killed.
///
/// A Compose service, an alias or a service shows all its containers, on all hosts. Only the
/// containers of this host are compared with the records.
#[derive(Debug, Args)]
pub struct Show {
    /// The container or other target, as in `netpipe attach`
    target: TargetArg,
    /// Show only this interface
    ifname: Option<IfName>,
}

fn view(one: &Checked, around: &Surroundings) -> serde_json::Value {
    let mut view = around.view(&one.record);
    let drift: Vec<_> = one.drift.iter().map(ToString::to_string).collect();
    view["drift"] = drift.into();
    view
}

impl Run for Show {
    const PURPOSE: Purpose = Purpose::Read;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let target = ctx.meant(&self.target)?;
        let mut called = ctx.all_called(&target)?;
        if !called.is_empty() && ctx.place(&target, None).is_ok() {
            // The name is that of a container here, whose record gets it a moment after the start.
            called.retain(|it| it.owner.host == ctx.host && it.awaits_engine());
        }
        if let Some(ifname) = &self.ifname {
            called.retain(|it| it.owner.ifname == *ifname);
        }
        let mut all = match called.is_empty() {
            true => check::show(ctx, &target, self.ifname.as_ref())?,
            false => Vec::new(),
        };
        let mut checker = Checker::new(ctx);
        for record in called {
            let drift = match record.owner.host == ctx.host {
                true => checker.drift(&record)?,
                false => Vec::new(),
            };
            all.push(Checked { record, drift });
        }
        let around = Surroundings::read(ctx, all.iter().map(|one| &one.record))?;
        out.json(&Vec::from_iter(all.iter().map(|one| view(one, &around))));
        all.iter()
            .for_each(|one| print(one, &around, &ctx.host, out));
        Ok(())
    }
}

fn leases(record: &AttachmentRecord, field: &dyn Fn(&str, String)) {
    field("asks", commas(&record.leasing.asks));
    let at = now();
    for lease in &record.leasing.leases {
        let left = match lease.left(at) {
            FOREVER => "forever".to_owned(),
            left => format!("{left} s left"),
        };
        let from = lease.server.map(|ip| format!(" from {ip}"));
        let text = format!("{}{}, {left}", lease.address, from.unwrap_or_default());
        field(lease.kind.word(), text);
        field("routers", commas(&lease.routers));
        field("given", commas(&lease.routes));
        field("mtu given", commas(lease.mtu));
        field("dns", commas(&lease.dns));
        field("search", commas(&lease.search));
        field("domain", commas(&lease.domain));
        field("client id", lease.client.clone());
    }
}

/// The link on the host, with the fields of its kind.
fn on_the_host(record: &AttachmentRecord, field: &dyn Fn(&str, String)) {
    if let Some(peer) = &record.peer {
        let addresses = commas(&peer.addresses);
        let end = format!("{} {} {}", peer.target, peer.ifname, peer.mac);
        field("other end", format!("{end} {addresses}"));
        field("far shape", commas(peer.shape));
    }
    field("partition", commas(record.ipoib.pkey));
    field("mode", commas(record.ipoib.mode));
    if let Some(home) = &record.home {
        let was = if home.up { "up" } else { "down" };
        let held = commas(home.addresses.iter().map(|held| held.ip));
        let (link, mac) = (&record.link, &home.mac);
        field("at home", format!("{link} {mac} {was} {held}"));
    }
    field("vlan", commas(&record.vlan));
    let word = |on| format!("port security {}", if on { "on" } else { "off" });
    field("security", commas(record.port_security.map(word)));
    if let Some(nic) = &record.nic {
        field("svlan", commas(nic.svlan));
        field("on", nic.parent.to_string());
        field("mode", nic.mode.to_string());
        field("accepts", commas(&nic.sources));
        field("host shim", commas(shim_name(record)));
    }
    if let Ok((name, mac)) = record.host_end() {
        field("host end", format!("{name} {mac}"));
    }
    field("router port", commas(&record.router_port));
}

fn print(one: &Checked, around: &Surroundings, host: &str, out: &Output) {
    let record = &one.record;
    out.line(&format!("{} {}", record.owner.target, record.owner.ifname));
    let field = |name: &str, value: String| {
        if value != "-" {
            out.field(name, value);
        }
    };
    if record.owner.host != host {
        field("host", shown(&record.owner.host));
    }
    field("state", record.state_word().to_owned());
    field("link", format!("{} ({})", link_of(record), record.kind));
    on_the_host(record, &field);
    field("mac", record.mac.to_string());
    field("mtu", record.mtu.to_string());
    field("network", commas(&record.network));
    field("tenant", commas(&record.tenant));
    field("addresses", commas(&record.addresses));
    leases(record, &field);
    field("gateways", commas(&record.gateways));
    field("routes", commas(&record.routes));
    field("ports", commas(&record.publish));
    field(
        "aliases",
        commas(record.aliases.iter().chain(&record.service)),
    );
    for service in record.services() {
        field(
            "service",
            format!("{} {}", service.name, commas(&service.addresses)),
        );
    }
    let state = around.services.state(&record.owner);
    field("backend", commas(state.map(|it| toned_state(it, out))));
    let narrowed = record.lists().narrowed_by(around.network_lists(record));
    for (key, own) in record.lists().texts() {
        match narrowed.iter().find(|it| it.0 == key) {
            Some((_, now)) => field(key, format!("{now} ({NARROWED})")),
            None => field(key, commas(own)),
        }
    }
    for (key, text) in around.defaults(record) {
        field(key, format!("{text} (the network's default)"));
    }
    field("sysctls", commas(&record.sysctls));
    field("shape", commas(record.shape));
    field("rules", commas(&record.rules));
    let replaced = record.saved.routes.iter();
    let replaced = replaced.map(|saved| format!("{} dev {}", saved.route, saved.dev));
    field("replaced", commas(replaced));
    field("container", commas(&record.container));
    field("at start", commas(&record.at_start));
    for drift in &one.drift {
        out.field("drift", out.toned(Tone::Bad, &drift.to_string()));
    }
}
