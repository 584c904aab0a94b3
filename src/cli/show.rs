//! `netpipe show`

use clap::Args;

use super::view::{Surroundings, shim_name, toned_state};
use super::{Run, ip};
use netpipe_attach::check::{self, Checked, Checker};
use netpipe_base::{Error, Result, now};
use netpipe_console::output::{Output, Tone};
use netpipe_context::targets::listed::retain_named;
use netpipe_context::{Context, Purpose};
use netpipe_observe::list::link_of;
use netpipe_registry::lease::FOREVER;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::NARROWED;
use netpipe_spec::{ListedName, Target, TargetOrName, commas, shown};

/// Show the details of a container's attachments, and any differences from the records
///
/// The state is `active`. It is `pending` or `detaching` while a command changes the attachment, or
/// after such a command was killed.
///
/// A Compose service, an alias, a service, a network, a tenant or an address shows its containers on
/// all hosts. A link or the host's end of a veth pair shows those of this host. Only the containers
/// of this host are compared with the records.
#[derive(Debug, Args)]
pub struct Show {
    /// The container or other target, as in `netpipe attach`, or another name that `netpipe ls` prints
    target: TargetOrName,
    /// Show only this interface, or those with this link, network or address
    ifname: Option<ListedName>,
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
        let all = match &self.target {
            TargetOrName::Target(arg) => self.find_by_target(ctx, &ctx.meant(arg)?)?,
            TargetOrName::Name(name) => self.check_selected(ctx, name, find_by_name(ctx, name)?)?,
        };

        let around = Surroundings::read(ctx, all.iter().map(|one| &one.record))?;
        out.json(&Vec::from_iter(all.iter().map(|one| view(one, &around))));
        all.iter()
            .for_each(|one| print(one, &around, &ctx.host, out));
        Ok(())
    }
}

impl Show {
    fn find_by_target(&self, ctx: &Context, target: &Target) -> Result<Vec<Checked>> {
        let mut called = ctx.all_called(target)?;
        if !called.is_empty() && ctx.place(target, None).is_ok() {
            // The name is that of a container here, whose record gets it a moment after the start.
            called.retain(|it| it.owner.host == ctx.host && it.awaits_engine());
        }
        if called.is_empty()
            && let Some(name) = ctx.reinterpret_target(target)?
        {
            called = find_by_name(ctx, &name)?;
        }
        if !called.is_empty() {
            return self.check_selected(ctx, target, called);
        }

        let Some(name) = &self.ifname else {
            return check::show(ctx, target, None);
        };
        let mut own = ctx.list_interfaces(target)?;
        retain_named(&mut own, name);
        match name.to_ifname() {
            // This also reports a record that cannot be read.
            Some(ifname) if own.iter().all(|it| it.owner.ifname == ifname) => {
                check::show(ctx, target, Some(&ifname))
            }
            _ => self.check_selected(ctx, target, own),
        }
    }

    /// Compares the attachments that the second argument selects with the kernel.
    fn check_selected(
        &self,
        ctx: &Context,
        subject: &dyn std::fmt::Display,
        mut records: Vec<AttachmentRecord>,
    ) -> Result<Vec<Checked>> {
        let mut subject = format!("`{subject}`");
        if let Some(name) = &self.ifname {
            retain_named(&mut records, name);
            subject += &format!(" `{name}`");
        }
        if records.is_empty() {
            return Err(
                Error::not_found(format!("nothing is attached to {subject}"))
                    .hint("`netpipe list` shows all attachments"),
            );
        }

        let mut checker = Checker::new(ctx);
        let mut all = Vec::new();
        for record in records {
            let mut drift = Vec::new();
            if record.owner.host == ctx.host {
                // Only one end of a veth pair has a record, by which both ends are compared.
                let other_end = match &record.peer {
                    Some(peer) => ctx.registry()?.attachment(&peer.owner(&ctx.host))?,
                    None => None,
                };
                drift = checker.drift(other_end.as_ref().unwrap_or(&record))?;
            }
            all.push(Checked { record, drift });
        }
        Ok(all)
    }
}

/// The attachments that have a name. For an address that something else has, the error names the owner.
fn find_by_name(ctx: &Context, name: &ListedName) -> Result<Vec<AttachmentRecord>> {
    let mut found = ctx.find_listed_here(name)?;
    found.extend(ctx.find_listed_elsewhere(name)?);

    if found.is_empty()
        && let Some(address) = name.to_ip()
        && let Some((network, owner)) = ip::find_owner(ctx, address)?
    {
        let why = format!("{address} of `{network}` is taken, but not by an attachment: {owner}");
        return Err(Error::not_found(why).hint("see `netpipe ip list` and `netpipe network list`"));
    }
    Ok(found)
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
