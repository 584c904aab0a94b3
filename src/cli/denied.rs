//! The `netpipe denied` command, which shows the traffic that access lists have denied.
//!
//! Each host logs the packets that it denies. A host that fails to respond leaves a *gap*, which
//! the output mentions, so that an incomplete result is not mistaken for proof that nothing was
//! denied.

use clap::Args;
use serde_json::{Value, json};

use super::RunCommand;
use netpipe_base::Result;
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::access::denied_rows::DeniedTrafficRow;
use netpipe_observe::access::suggest::AccessListSuggestion;
use netpipe_observe::access::{AccessVerdict, CollectedDenyLogs};
use netpipe_spec::options::parse_for_clap;
use netpipe_spec::{Target, TargetArg, join_with_commas};
use netpipe_tenants::access::desired::DENY_LOG_TIMEOUT;

/// Show the connections that access lists have denied, on all hosts
///
/// Each row shows a client, a destination, a port, the access list that blocked the packets, and
/// the entry that would allow them. A list with `watch` blocks nothing, and its rows are marked
/// `watched`. The port `dns` stands for a DNS name that was not resolved. A row is kept for a day
/// after its last packet, or until the list allows the traffic, the host reboots or the address is
/// reassigned.
///
/// netpipe queries the agents of the other hosts through the store, and warns about each host that
/// does not respond. This host's packets are shown even if the agent and the store are unavailable.
#[derive(Debug, Args)]
#[command(after_long_help = "\
JSON:
  traffic      tenant, from, to, protocol, port, packets, state, list, of, entry,
               hosts, from_addresses, to_addresses, age, only_trace, masqueraded
  suggestions  with --suggest: tenant, service, project, compose_service, in, out,
               command, notes
  gaps         host, why

Examples:
  netpipe denied
  netpipe denied db
  netpipe denied --suggest shop > compose.override.yaml")]
pub struct DeniedTrafficCommand {
    /// Show only the rows whose client or destination is this container, Compose service or Compose
    /// project, on any host
    #[arg(value_parser = parse_for_clap::<TargetArg>)]
    target: Option<TargetArg>,
    /// Print Compose labels that would allow all observed traffic, as one override file for each
    /// project; with TARGET, print only the labels of that target
    #[arg(long)]
    suggest: bool,
}

/// Shown if NAT has hidden a client's address, so that no access list entry can match that client.
const MASQUERADED_CLIENT_WARNING: &str = "the host has masqueraded a client of a published port, so no list can name it; let a \
     container connect by name, and for other clients exempt the interfaces `npr*` from the \
     MASQUERADE rule of your VPN or firewall";

impl RunCommand for DeniedTrafficCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Report;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let target = self.target.map(TargetArg::into_target_with_host_as_container_name);
        let deny_logs = CollectedDenyLogs::collect_from_all_hosts(ctx)?;
        let target = target.as_ref();
        let rows = deny_logs.build_denied_rows(target);

        // An empty result may be due to a mistyped target. That can be checked only while the store
        // is reachable, because the containers of other hosts are looked up there.
        if let Some(target) = target
            && rows.is_empty()
            && !ctx.records.is_offline()
        {
            deny_logs.require_known_target(target)?;
        }
        if rows.iter().any(|row| row.is_masqueraded) {
            ctx.warn(MASQUERADED_CLIENT_WARNING.to_owned());
        }

        if self.suggest {
            print_access_list_suggestions(&deny_logs, target, out);
            return Ok(());
        }

        out.print_json(&json!({ "traffic": rows, "gaps": deny_logs.gaps }));
        if rows.is_empty() {
            out.print_line(&format_nothing_denied(&deny_logs, target));
        } else {
            print_table(&rows, ctx.records.is_shared(), out);
        }
        Ok(())
    }
}

fn print_access_list_suggestions(
    deny_logs: &CollectedDenyLogs,
    target: Option<&Target>,
    out: &ConsolePrinter,
) {
    let suggestions = deny_logs.suggest_access_lists(target);
    // A suggestion with `is_repeated` only restates a service's current access lists, so leave it
    // out of the JSON. The YAML keeps it, because an override file without it would drop those
    // lists.
    let changed: Vec<_> = suggestions.iter().filter(|suggestion| !suggestion.is_repeated).collect();
    out.print_json(&json!({ "suggestions": changed, "gaps": deny_logs.gaps }));

    for gap in &deny_logs.gaps {
        out.print_line(&format!("# incomplete: {}", gap.why));
    }
    for line in suggestions_to_compose_yaml(&suggestions) {
        out.print_line(&line);
    }
}

fn format_nothing_denied(deny_logs: &CollectedDenyLogs, target: Option<&Target>) -> String {
    let target_text = target.map_or_default(|target| format!(" from or to {target}"));
    let hours = DENY_LOG_TIMEOUT.as_secs() / 3600;

    if !deny_logs.gaps.is_empty() {
        format!("nothing{target_text} was denied on the hosts that have answered")
    } else if deny_logs.has_access_lists(target) {
        format!(
            "nothing{target_text} was denied in the last {hours} hours that the lists do not \
             allow now"
        )
    } else {
        format!(
            "nothing{target_text} was denied, because there is no access list; to record \
             connections without blocking them, run: netpipe network add NETWORK --in watch \
             --out watch"
        )
    }
}

fn print_table(rows: &[DeniedTrafficRow], show_hosts: bool, out: &ConsolePrinter) {
    let show_tenants = rows.iter().any(|row| row.tenant != rows[0].tenant);
    let mut header = vec!["FROM", "TO", "PORT", "PACKETS", "STATE"];
    if show_tenants {
        header.push("TENANT");
    }
    if show_hosts {
        header.push("HOST");
    }
    header.extend(["LIST", "ALLOW WITH"]);

    let format_row = |row: &DeniedTrafficRow| {
        let is_denied = row.state == AccessVerdict::Denied;
        let colour = if is_denied { StatusColour::Bad } else { StatusColour::Warn };
        // `only_trace` means that all packets of the row may be probes of `netpipe trace`.
        let trace = if row.only_trace { " (trace)" } else { "" };

        let mut cells = vec![
            row.from.clone(),
            row.to.clone(),
            row.traffic.to_string(),
            row.packets.to_string(),
            out.colourize(colour, row.state.as_str()) + trace,
        ];
        if show_tenants {
            cells.push(row.tenant.to_string());
        }
        if show_hosts {
            cells.push(join_with_commas(&row.hosts));
        }
        // `row.of` is the container or service that has the list.
        cells.push(format!("{} of {}", row.list.as_str(), row.of));
        // No entry can allow a client whose address NAT has replaced, so the last column says so
        // instead of suggesting one.
        let masquerade_label = row.is_masqueraded.then_some("(masqueraded)");
        cells.push(masquerade_label.unwrap_or(&row.entry).to_owned());
        cells
    };

    let hideable_columns = ["HOST"];
    out.print_table_to_fit(&header, &hideable_columns, rows.iter().map(format_row));
}

/// Formats the suggestions as lines of YAML: one document for each Compose project, and one for
/// each tenant's containers outside Compose. The suggestions of one document, and those of one
/// service, must be adjacent, as `suggest_access_lists` returns them.
fn suggestions_to_compose_yaml(suggestions: &[AccessListSuggestion]) -> Vec<String> {
    if suggestions.is_empty() {
        return vec![
            "# nothing to suggest: these containers' lists have no `watch`, and have denied \
             nothing"
                .into(),
        ];
    }

    let mut lines = Vec::new();
    for document in suggestions.chunk_by(|a, b| {
        format_yaml_document_title_comment(a) == format_yaml_document_title_comment(b)
    }) {
        if !lines.is_empty() {
            lines.push("---".to_owned());
        }
        lines.push(format_yaml_document_title_comment(&document[0]));
        lines.push("services:".into());

        // A service in several tenants has the same suggestion for each, so print only the first.
        for same_service in document.chunk_by(|a, b| service_name(a) == service_name(b)) {
            push_service_yaml(&mut lines, &same_service[0]);
        }
    }
    lines
}

/// Returns the comment that starts a suggestion's YAML document. Suggestions with the same title
/// share a document.
fn format_yaml_document_title_comment(suggestion: &AccessListSuggestion) -> String {
    match &suggestion.project {
        Some(project) => format!("# project {project}"),
        None => format!("# tenant {}", suggestion.tenant),
    }
}

/// Returns the name under `services:` in a Compose file. `suggestion.service` is only the display
/// name, which may include the project.
fn service_name(suggestion: &AccessListSuggestion) -> &str {
    suggestion.compose_service.as_ref().unwrap_or(&suggestion.service)
}

/// Appends one service's labels. If the suggestion has a `netpipe` command to run, appends that
/// command as a YAML comment instead.
fn push_service_yaml(lines: &mut Vec<String>, suggestion: &AccessListSuggestion) {
    if let Some(command) = &suggestion.command {
        for line in std::iter::once(command).chain(&suggestion.notes) {
            lines.push(format!("  # {}: {line}", suggestion.service));
        }
        return;
    }

    lines.push(format!("  {}:", quote_yaml_key(service_name(suggestion))));
    lines.push("    labels:".into());
    for note in &suggestion.notes {
        lines.push(format!("      # {note}"));
    }

    // Access lists contain no character that needs escaping inside double quotes.
    if let Some(list) = &suggestion.inbound {
        lines.push(format!("      netpipe.in: \"{list}\""));
    }
    if let Some(list) = &suggestion.outbound {
        lines.push(format!("      netpipe.out: \"{list}\""));
    }
}

/// Quotes a service name, unless the name is a simple word that YAML certainly parses as a string.
fn quote_yaml_key(name: &str) -> String {
    let yaml_keywords = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && !yaml_keywords.contains(&name.to_ascii_lowercase().as_str());

    if is_plain { name.to_owned() } else { Value::from(name).to_string() }
}

#[cfg(test)]
mod tests {
    use super::{AccessListSuggestion, suggestions_to_compose_yaml};

    #[test]
    fn yaml_has_one_document_per_tenant_and_quotes_keyword_names() {
        let suggestion = |tenant: &str, service: &str| AccessListSuggestion {
            project: None,
            compose_service: None,
            tenant: tenant.parse().unwrap(),
            service: service.into(),
            inbound: None,
            outbound: "*.example.com:443".parse().ok(),
            command: None,
            notes: Vec::new(),
            is_repeated: false,
        };
        let labels = "    labels:\n      netpipe.out: \"*.example.com:443\"";
        let expected = format!(
            "# tenant a\nservices:\n  web:\n{labels}\n---\n# tenant b\nservices:\n  \"no\":\n{labels}"
        );

        assert_eq!(
            suggestions_to_compose_yaml(&[suggestion("a", "web"), suggestion("b", "no")])
                .join("\n"),
            expected
        );
    }
}
