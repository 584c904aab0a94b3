//! The `netpipe show` command, which prints the details of attachments, and the drift of this
//! host's. A bare word is tried as an alias, then as a search term, and then as a target.

use clap::Args;

use super::output_view::{AttachmentDetailsLookup, colourize_backend_state, host_shim_name};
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
    AttachmentSearchTerm, AttachmentSelectorArg, Target, comma_list_or_dash, escape_and_truncate,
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
    target: AttachmentSelectorArg,
    /// Show only this interface, or those with this link, network or address
    ifname: Option<AttachmentSearchTerm>,
}

impl RunCommand for ShowAttachmentsCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let attachments = match &self.target {
            AttachmentSelectorArg::Target(arg) => {
                self.find_by_target(ctx, &ctx.resolve_target_arg(arg)?)?
            }
            AttachmentSelectorArg::Name(name) => {
                self.check_selected_for_drift(ctx, name, find_attachments_by_name(ctx, name)?)?
            }
        };

        let lookup = AttachmentDetailsLookup::read(
            ctx,
            attachments.iter().map(|attachment| &attachment.record),
        )?;
        let views: Vec<_> =
            attachments.iter().map(|attachment| attachment_to_json(attachment, &lookup)).collect();
        out.print_json(&views);
        for attachment in &attachments {
            print_attachment(attachment, &lookup, &ctx.host, out);
        }
        Ok(())
    }
}

impl ShowAttachmentsCommand {
    /// Returns the attachments that `target` refers to, each with the differences between its
    /// record and the kernel's state.
    fn find_by_target(&self, ctx: &Context, target: &Target) -> Result<Vec<AttachmentDrift>> {
        let alias_matches = find_alias_matches(ctx, target)?;
        if !alias_matches.is_empty() {
            return self.check_selected_for_drift(ctx, target, alias_matches);
        }

        if let Some(term) = ctx.unknown_target_to_search_term(target)? {
            let matches = find_attachments_by_name(ctx, &term)?;
            if !matches.is_empty() {
                return self.check_selected_for_drift(ctx, target, matches);
            }
        }

        self.find_interfaces_of_target_with_drift(ctx, target)
    }

    fn find_interfaces_of_target_with_drift(
        &self,
        ctx: &Context,
        target: &Target,
    ) -> Result<Vec<AttachmentDrift>> {
        let Some(term) = &self.ifname else {
            let any_ifname = None;
            return check::list_attachments_with_drift(ctx, target, any_ifname);
        };
        // The second argument need not be an interface's name. It may also be a link, a network or
        // an address.
        let mut records = ctx.list_target_interfaces(target)?;
        filter_by_ifname_else_other_fields(&mut records, term);

        // If the term has selected nothing, or only the interface of that name, look that interface
        // up by name. Unlike the listing above, this lookup also reports an unreadable record.
        if let Some(ifname) = term.to_ifname() {
            let selects_other_interface =
                records.iter().any(|record| record.owner.ifname != ifname);
            if !selects_other_interface {
                return check::list_attachments_with_drift(ctx, target, Some(&ifname));
            }
        }
        self.check_selected_for_drift(ctx, target, records)
    }

    /// Filters `records` by the `IFNAME` argument, and compares this host's attachments among them
    /// with the kernel. Fails if no record is left; `subject` names the request in that error.
    fn check_selected_for_drift(
        &self,
        ctx: &Context,
        subject: &dyn std::fmt::Display,
        mut records: Vec<AttachmentRecord>,
    ) -> Result<Vec<AttachmentDrift>> {
        let mut subject_text = format!("`{subject}`");
        if let Some(name) = &self.ifname {
            filter_by_ifname_else_other_fields(&mut records, name);
            subject_text += &format!(" `{name}`");
        }
        if records.is_empty() {
            return Err(Error::not_found(format!("nothing is attached to {subject_text}"))
                .with_hint("`netpipe list` shows all attachments"));
        }

        check_local_records_for_drift(ctx, records)
    }
}

/// Pairs each record with its drift. An attachment on another host cannot be compared, and gets none.
fn check_local_records_for_drift(
    ctx: &Context,
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentDrift>> {
    let mut checker = DriftChecker::new(ctx);
    let mut attachments = Vec::new();
    for record in records {
        let drift = if record.owner.host != ctx.host {
            Vec::new()
        } else if let Some(pair_record) = read_record_of_other_end(ctx, &record)? {
            checker.find_drift(&pair_record)?
        } else {
            checker.find_drift(&record)?
        };
        attachments.push(AttachmentDrift { record, drift });
    }
    Ok(attachments)
}

/// Returns the stored record of the other end, if `record` describes the end of a veth pair that
/// has none of its own. A pair has one stored record, which serves to compare both ends.
fn read_record_of_other_end(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    let Some(peer) = &record.peer else {
        return Ok(None);
    };
    ctx.registry()?.attachment(&peer.attachment_id(&ctx.host))
}

/// Returns the attachments that have the name of `target` as an alias.
///
/// A local container of that name takes precedence over the alias. The exception is a local link
/// that the engine has yet to move into its container: its record gets the container's name only
/// shortly after the container starts.
fn find_alias_matches(ctx: &Context, target: &Target) -> Result<Vec<AttachmentRecord>> {
    let mut matches = ctx.find_attachments_by_alias(target)?;
    let no_wait = None;
    if !matches.is_empty() && ctx.resolve_target(target, no_wait).is_ok() {
        matches.retain(|record| record.owner.host == ctx.host && record.awaits_engine_move());
    }
    Ok(matches)
}

/// Returns the attachments on all hosts that match a search term. For an address that belongs to
/// something other than an attachment, fails with an error that names the owner.
fn find_attachments_by_name(
    ctx: &Context,
    name: &AttachmentSearchTerm,
) -> Result<Vec<AttachmentRecord>> {
    let mut records = ctx.search_local_attachments_by_term(name)?;
    records.extend(ctx.search_other_hosts_attachments(name)?);

    // The address may belong to a gateway, a service or a reservation. Naming that owner helps the
    // user more than "nothing is attached".
    if records.is_empty()
        && let Some(address) = name.to_ip()
        && let Some((network, owner)) = ip::find_address_owner(ctx, address)?
    {
        let message =
            format!("{address} of `{network}` is in use, but not by an attachment: {owner}");
        return Err(
            Error::not_found(message).with_hint("see `netpipe ip list` and `netpipe network list`")
        );
    }
    Ok(records)
}

fn attachment_to_json(
    attachment: &AttachmentDrift,
    lookup: &AttachmentDetailsLookup,
) -> serde_json::Value {
    let mut view = lookup.attachment_to_json(&attachment.record);
    let drift: Vec<_> = attachment.drift.iter().map(ToString::to_string).collect();
    view["drift"] = drift.into();
    view
}

/// Prints all non-empty fields of an attachment, and then its drift. `host` is this host's name.
fn print_attachment(
    attachment: &AttachmentDrift,
    lookup: &AttachmentDetailsLookup,
    host: &str,
    out: &ConsolePrinter,
) {
    let record = &attachment.record;
    out.print_line(&format!("{} {}", record.owner.target, record.owner.ifname));
    let print_field = |name: &str, value: String| {
        if value != EMPTY_FIELD {
            out.print_field(name, value);
        }
    };

    if record.owner.host != host {
        print_field("host", escape_and_truncate(&record.owner.host));
    }
    print_field("state", record.state_label().to_owned());
    print_field("link", format!("{} ({})", attach_point_name(record), record.kind));
    print_host_link_fields(record, &print_field);

    print_field("mac", record.mac.to_string());
    print_field("mtu", record.mtu.to_string());
    print_field("network", comma_list_or_dash(&record.network));
    print_field("tenant", comma_list_or_dash(&record.tenant));
    print_field("addresses", comma_list_or_dash(&record.addresses));
    print_lease_fields(record, &print_field);
    print_field("gateways", comma_list_or_dash(&record.gateways));
    print_field("routes", comma_list_or_dash(&record.routes));
    print_field("ports", comma_list_or_dash(&record.publish));
    print_field("aliases", comma_list_or_dash(record.aliases.iter().chain(&record.service)));

    for service in record.services() {
        let addresses = comma_list_or_dash(&service.addresses);
        print_field("service", format!("{} {}", service.name, addresses));
    }
    let state = lookup.services.backend_state(&record.owner);
    print_field(
        "backend",
        comma_list_or_dash(state.map(|state| colourize_backend_state(state, out))),
    );

    print_access_list_fields(record, lookup, &print_field);

    print_field("sysctls", comma_list_or_dash(&record.sysctls));
    print_field("shape", comma_list_or_dash(record.shape));
    print_field("rules", comma_list_or_dash(&record.rules));
    // The `replaced` field lists the routes that the target had before the attachment replaced
    // them.
    let replaced =
        record.saved.routes.iter().map(|saved| format!("{} dev {}", saved.route, saved.dev));
    print_field("replaced", comma_list_or_dash(replaced));
    print_field("container", comma_list_or_dash(&record.container));
    print_field("at start", comma_list_or_dash(&record.at_start));

    for drift in &attachment.drift {
        out.print_field("drift", out.colourize(StatusColour::Bad, &drift.to_string()));
    }
}

/// Prints the kinds of lease that the attachment requests (`asks`), and then each lease. The field
/// `given` lists the routes that the lease provides.
fn print_lease_fields(record: &AttachmentRecord, print_field: &dyn Fn(&str, String)) {
    print_field("asks", comma_list_or_dash(&record.leasing.requested_kinds));

    let now = unix_now_secs();
    for lease in &record.leasing.leases {
        let time_left = match lease.remaining_secs(now) {
            INFINITE_LEASE_SECS => "forever".to_owned(),
            seconds => format!("{seconds} s left"),
        };
        let server_text = lease.server.map(|ip| format!(" from {ip}"));
        let text = format!("{}{}, {time_left}", lease.address, server_text.unwrap_or_default());

        print_field(lease.kind.as_str(), text);
        print_field("routers", comma_list_or_dash(&lease.routers));
        print_field("given", comma_list_or_dash(&lease.routes));
        print_field("mtu given", comma_list_or_dash(lease.mtu));
        print_field("dns", comma_list_or_dash(&lease.dns));
        print_field("search", comma_list_or_dash(&lease.search));
        print_field("domain", comma_list_or_dash(&lease.domain));
        print_field("client id", lease.client.clone());
    }
}

fn print_host_link_fields(record: &AttachmentRecord, print_field: &dyn Fn(&str, String)) {
    if let Some(peer) = &record.peer {
        let addresses = comma_list_or_dash(&peer.addresses);
        let peer_text = format!("{} {} {}", peer.target, peer.ifname, peer.mac);
        print_field("other end", format!("{peer_text} {addresses}"));
        // The traffic shaping of the other end.
        print_field("far shape", comma_list_or_dash(peer.shape));
    }

    print_field("partition", comma_list_or_dash(record.ipoib.pkey));
    print_field("mode", comma_list_or_dash(record.ipoib.mode));
    // The state that a NIC had on the host, before it was moved into the container.
    if let Some(original) = &record.original_nic_state {
        let original_state = if original.up { "up" } else { "down" };
        let addresses = comma_list_or_dash(original.addresses.iter().map(|address| address.ip));
        let link = &record.link;
        let mac = &original.mac;
        print_field("at home", format!("{link} {mac} {original_state} {addresses}"));
    }

    print_field("vlan", comma_list_or_dash(&record.vlan));
    let format_security = |on| format!("port security {}", if on { "on" } else { "off" });
    print_field("security", comma_list_or_dash(record.port_security.map(format_security)));

    if let Some(nic) = &record.nic {
        print_field("svlan", comma_list_or_dash(nic.svlan));
        // The host's interface that the macvlan or ipvlan is on.
        print_field("on", nic.parent.to_string());
        print_field("mode", nic.mode.to_string());
        print_field("accepts", comma_list_or_dash(&nic.sources));
        print_field("host shim", comma_list_or_dash(host_shim_name(record)));
    }

    if let Ok((name, mac)) = record.host_end() {
        print_field("host end", format!("{name} {mac}"));
    }
    print_field("router port", comma_list_or_dash(&record.router_port));
}

fn print_access_list_fields(
    record: &AttachmentRecord,
    lookup: &AttachmentDetailsLookup,
    print_field: &dyn Fn(&str, String),
) {
    // A list from a label of the container's image may only narrow the network's default. If the
    // default cuts such a list down, show what remains of it, with an explanation.
    let narrowed = record
        .own_access_lists()
        .describe_lists_narrowed_by_defaults(lookup.network_access_lists(record));
    for (direction, own_list) in record.own_access_lists().format_access_list_per_direction() {
        let text = match narrowed.iter().find(|(key, _)| *key == direction) {
            Some((_, effective)) => format!("{effective} ({IMAGE_LABEL_NARROWS_HINT})"),
            None => comma_list_or_dash(own_list),
        };
        print_field(direction, text);
    }

    for (direction, text) in lookup.inherited_access_lists(record) {
        print_field(direction, format!("{text} (the network's default)"));
    }
}

/// The text that `comma_list_or_dash` returns for no values. Such a field is not printed.
const EMPTY_FIELD: &str = "-";
