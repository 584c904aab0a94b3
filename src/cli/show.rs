//! `netpipe show`

use clap::Args;

use super::output_view::{
    NetworkAclAndServiceStatusLookup, colourize_backend_state, host_shim_name,
};
use super::{RunCommand, ip};
use netpipe_attach::check::{self, AttachmentDrift, DriftChecker};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::targets::listed_names::filter_by_ifname_else_other_fields;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::list::attach_point_name;
use netpipe_registry::lease::INFINITE_LEASE_SECS;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::access::IMAGE_LABEL_NARROWS_HINT;
use netpipe_spec::{
    AttachmentSearchTerm, Target, TargetOrSearchTerm, comma_list_or_dash, escape_and_truncate,
};

/// Show the details of a container's attachments, and any differences from the records
///
/// The state is `active`. It is `pending` or `detaching` while a command changes the attachment, or
/// after such a command was killed.
///
/// A Compose service, an alias, a service, a network, a tenant or an address shows its containers on
/// all hosts. A link or the host's end of a veth pair shows those of this host. Only the containers
/// of this host are compared with the records.
#[derive(Debug, Args)]
pub struct ShowAttachmentsCommand {
    /// The container or other target, as in `netpipe attach`, or another name that `netpipe ls` prints
    target: TargetOrSearchTerm,
    /// Show only this interface, or those with this link, network or address
    ifname: Option<AttachmentSearchTerm>,
}

fn attachment_to_json(
    one: &AttachmentDrift,
    around: &NetworkAclAndServiceStatusLookup,
) -> serde_json::Value {
    let mut view = around.attachment_to_json(&one.record);
    let drift: Vec<_> = one.drift.iter().map(ToString::to_string).collect();
    view["drift"] = drift.into();
    view
}

impl RunCommand for ShowAttachmentsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let all = match &self.target {
            TargetOrSearchTerm::Target(arg) => {
                self.find_by_target(ctx, &ctx.resolve_target_arg(arg)?)?
            }
            TargetOrSearchTerm::Name(name) => {
                self.check_selected_for_drift(ctx, name, find_attachments_by_name(ctx, name)?)?
            }
        };

        let around =
            NetworkAclAndServiceStatusLookup::read(ctx, all.iter().map(|one| &one.record))?;
        out.print_json(&Vec::from_iter(
            all.iter().map(|one| attachment_to_json(one, &around)),
        ));
        all.iter()
            .for_each(|one| print_attachment(one, &around, &ctx.host, out));
        Ok(())
    }
}

impl ShowAttachmentsCommand {
    fn find_by_target(&self, ctx: &Context, target: &Target) -> Result<Vec<AttachmentDrift>> {
        let mut called = ctx.find_attachments_by_alias(target)?;
        if !called.is_empty() && ctx.resolve_target(target, None).is_ok() {
            // The name is that of a container here, whose record gets it a moment after the start.
            called.retain(|it| it.owner.host == ctx.host && it.awaits_engine_move());
        }
        if called.is_empty()
            && let Some(name) = ctx.unknown_target_as_listed_name(target)?
        {
            called = find_attachments_by_name(ctx, &name)?;
        }
        if !called.is_empty() {
            return self.check_selected_for_drift(ctx, target, called);
        }

        let Some(name) = &self.ifname else {
            return check::list_attachments_with_drift(ctx, target, None);
        };
        let mut own = ctx.list_target_interfaces(target)?;
        filter_by_ifname_else_other_fields(&mut own, name);
        match name.to_ifname() {
            // This also reports a record that cannot be read.
            Some(ifname) if own.iter().all(|it| it.owner.ifname == ifname) => {
                check::list_attachments_with_drift(ctx, target, Some(&ifname))
            }
            _ => self.check_selected_for_drift(ctx, target, own),
        }
    }

    /// Compares the attachments that the second argument selects with the kernel.
    fn check_selected_for_drift(
        &self,
        ctx: &Context,
        subject: &dyn std::fmt::Display,
        mut records: Vec<AttachmentRecord>,
    ) -> Result<Vec<AttachmentDrift>> {
        let mut subject = format!("`{subject}`");
        if let Some(name) = &self.ifname {
            filter_by_ifname_else_other_fields(&mut records, name);
            subject += &format!(" `{name}`");
        }
        if records.is_empty() {
            return Err(
                Error::not_found(format!("nothing is attached to {subject}"))
                    .with_hint("`netpipe list` shows all attachments"),
            );
        }

        let mut checker = DriftChecker::new(ctx);
        let mut all = Vec::new();
        for record in records {
            let mut drift = Vec::new();
            if record.owner.host == ctx.host {
                // Only one end of a veth pair has a record, by which both ends are compared.
                let other_end = match &record.peer {
                    Some(peer) => ctx.registry()?.attachment(&peer.attachment_id(&ctx.host))?,
                    None => None,
                };
                drift = checker.find_drift(other_end.as_ref().unwrap_or(&record))?;
            }
            all.push(AttachmentDrift { record, drift });
        }
        Ok(all)
    }
}

/// The attachments that have a name. For an address that something else has, the error names the owner.
fn find_attachments_by_name(
    ctx: &Context,
    name: &AttachmentSearchTerm,
) -> Result<Vec<AttachmentRecord>> {
    let mut found = ctx.find_local_attachments(name)?;
    found.extend(ctx.find_remote_attachments(name)?);

    if found.is_empty()
        && let Some(address) = name.to_ip()
        && let Some((network, owner)) = ip::find_address_owner(ctx, address)?
    {
        let why = format!("{address} of `{network}` is taken, but not by an attachment: {owner}");
        return Err(
            Error::not_found(why).with_hint("see `netpipe ip list` and `netpipe network list`")
        );
    }
    Ok(found)
}

fn print_lease_fields(record: &AttachmentRecord, field: &dyn Fn(&str, String)) {
    field("asks", comma_list_or_dash(&record.leasing.asks));
    let at = unix_now_secs();
    for lease in &record.leasing.leases {
        let left = match lease.remaining_secs(at) {
            INFINITE_LEASE_SECS => "forever".to_owned(),
            left => format!("{left} s left"),
        };
        let from = lease.server.map(|ip| format!(" from {ip}"));
        let text = format!("{}{}, {left}", lease.address, from.unwrap_or_default());
        field(lease.kind.as_str(), text);
        field("routers", comma_list_or_dash(&lease.routers));
        field("given", comma_list_or_dash(&lease.routes));
        field("mtu given", comma_list_or_dash(lease.mtu));
        field("dns", comma_list_or_dash(&lease.dns));
        field("search", comma_list_or_dash(&lease.search));
        field("domain", comma_list_or_dash(&lease.domain));
        field("client id", lease.client.clone());
    }
}

/// The link on the host, with the fields of its kind.
fn print_host_link_fields(record: &AttachmentRecord, field: &dyn Fn(&str, String)) {
    if let Some(peer) = &record.peer {
        let addresses = comma_list_or_dash(&peer.addresses);
        let end = format!("{} {} {}", peer.target, peer.ifname, peer.mac);
        field("other end", format!("{end} {addresses}"));
        field("far shape", comma_list_or_dash(peer.shape));
    }
    field("partition", comma_list_or_dash(record.ipoib.pkey));
    field("mode", comma_list_or_dash(record.ipoib.mode));
    if let Some(home) = &record.home {
        let was = if home.up { "up" } else { "down" };
        let held = comma_list_or_dash(home.addresses.iter().map(|held| held.ip));
        let link = &record.link;
        let mac = &home.mac;
        field("at home", format!("{link} {mac} {was} {held}"));
    }
    field("vlan", comma_list_or_dash(&record.vlan));
    let word = |on| format!("port security {}", if on { "on" } else { "off" });
    field(
        "security",
        comma_list_or_dash(record.port_security.map(word)),
    );
    if let Some(nic) = &record.nic {
        field("svlan", comma_list_or_dash(nic.svlan));
        field("on", nic.parent.to_string());
        field("mode", nic.mode.to_string());
        field("accepts", comma_list_or_dash(&nic.sources));
        field("host shim", comma_list_or_dash(host_shim_name(record)));
    }
    if let Ok((name, mac)) = record.host_end() {
        field("host end", format!("{name} {mac}"));
    }
    field("router port", comma_list_or_dash(&record.router_port));
}

fn print_attachment(
    one: &AttachmentDrift,
    around: &NetworkAclAndServiceStatusLookup,
    host: &str,
    out: &ConsolePrinter,
) {
    let record = &one.record;
    out.print_line(&format!("{} {}", record.owner.target, record.owner.ifname));
    let field = |name: &str, value: String| {
        if value != "-" {
            out.print_field(name, value);
        }
    };
    if record.owner.host != host {
        field("host", escape_and_truncate(&record.owner.host));
    }
    field("state", record.state_label().to_owned());
    field(
        "link",
        format!("{} ({})", attach_point_name(record), record.kind),
    );
    print_host_link_fields(record, &field);
    field("mac", record.mac.to_string());
    field("mtu", record.mtu.to_string());
    field("network", comma_list_or_dash(&record.network));
    field("tenant", comma_list_or_dash(&record.tenant));
    field("addresses", comma_list_or_dash(&record.addresses));
    print_lease_fields(record, &field);
    field("gateways", comma_list_or_dash(&record.gateways));
    field("routes", comma_list_or_dash(&record.routes));
    field("ports", comma_list_or_dash(&record.publish));
    field(
        "aliases",
        comma_list_or_dash(record.aliases.iter().chain(&record.service)),
    );
    for service in record.services() {
        field(
            "service",
            format!(
                "{} {}",
                service.name,
                comma_list_or_dash(&service.addresses)
            ),
        );
    }
    let state = around.services.backend_state(&record.owner);
    field(
        "backend",
        comma_list_or_dash(state.map(|it| colourize_backend_state(it, out))),
    );
    let narrowed = record
        .own_access_lists()
        .narrowed_by_defaults(around.network_access_lists(record));
    for (key, own) in record.own_access_lists().text_by_direction() {
        match narrowed.iter().find(|it| it.0 == key) {
            Some((_, now)) => field(key, format!("{now} ({IMAGE_LABEL_NARROWS_HINT})")),
            None => field(key, comma_list_or_dash(own)),
        }
    }
    for (key, text) in around.inherited_access_lists(record) {
        field(key, format!("{text} (the network's default)"));
    }
    field("sysctls", comma_list_or_dash(&record.sysctls));
    field("shape", comma_list_or_dash(record.shape));
    field("rules", comma_list_or_dash(&record.rules));
    let replaced = record.saved.routes.iter();
    let replaced = replaced.map(|saved| format!("{} dev {}", saved.route, saved.dev));
    field("replaced", comma_list_or_dash(replaced));
    field("container", comma_list_or_dash(&record.container));
    field("at start", comma_list_or_dash(&record.at_start));
    for drift in &one.drift {
        out.print_field(
            "drift",
            out.colourize(StatusColour::Bad, &drift.to_string()),
        );
    }
}
