//! The `netpipe network` commands, which create, change, list, show and remove networks.
//!
//! A Docker network of the same name mirrors each one that has a link, so that
//! `docker run --network shop` works.

use clap::{Args, Subcommand};
use serde_json::json;

use super::output_view::define_json_view;
use super::{RunCommand, exact_output, ip, sidecar};
use netpipe_attach::change::recover;
use netpipe_attach::stray_links;
use netpipe_base::{Error, Result, command};
use netpipe_console::output::{ConsolePrinter, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::bridge::of_network;
use netpipe_plugins::docker::mirrored_network;
use netpipe_plugins::docker::network_removal::{RemovedObject, refuse_if_made_by_docker};
use netpipe_spec::guard::Guard;
use netpipe_spec::{
    CarriedBy, IfName, NetworkAddOptions, NetworkName, NetworkRequest, NetworkSpec, TenantName,
    comma_list_or_dash, join_with_commas, name_starts_with_ovs,
};
use netpipe_tenants::ipam::network;
use netpipe_tenants::object_claims::{SharedObjectName, record_topology_or_command_as_user};
use netpipe_tenants::{exit, firewall_check};
use netpipe_topology::apply::{ChangeAction, ExactApplyOutcome, ExactObjectRequest};
use netpipe_topology::hooks::HostObjectRequest;

/// Create, list, show and remove networks
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create or change a network
    ///
    /// With --tenant or --nat, netpipe also creates the network's gateway. Without --tenant,
    /// --bridge and --subnet, the network belongs to a tenant with the same name. Such a network is
    /// isolated, has outbound access (NAT), published ports and DNS, and is ready for `docker run
    /// --network NAME`.
    ///
    /// With --vlan, it is a VLAN of the bridge netpipe0, which a fabric carries to all its hosts, and
    /// has that tenant even with --subnet.
    ///
    /// An existing network gets the options that you name, and keeps the others. Its containers
    /// follow, on all hosts. Only --exact moves it to another tenant.
    ///
    /// --ipv6 adds IPv6 to an existing network. Stop its Docker containers first, and start them
    /// afterwards: Docker cannot change a network that is in use.
    #[command(visible_alias = "create")]
    Add(Box<NetworkAddArgs>),
    /// Remove a network that has no registered addresses
    #[command(visible_alias = "rm")]
    Del(NetworkNameArg),
    /// List the networks
    #[command(visible_alias = "ls")]
    List,
    /// Show a network, and the owners of its addresses
    #[command(visible_alias = "inspect")]
    Show(NetworkNameArg),
}

#[derive(Debug, Args)]
pub struct NetworkNameArg {
    /// The name of the network
    name: NetworkName,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe network add shop
  netpipe network add acme --vlan 10
  netpipe network add shop --tenant acme --subnet 10.1.0.0/24
  netpipe network add apps --in traefik --out internet
  netpipe network add mail --exit 192.0.2.11
  netpipe network add private --exit wg0
  netpipe network add db --tenant acme --internal
  netpipe network add office --bridge br0 --vlan auto --carried-by trunk
  netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --nat
  netpipe network add lan --parent eth0 --subnet 192.0.2.0/24 --dns 192.0.2.1
  netpipe network add shop --mtu 1400
  netpipe network add lab --subnet 10.1.0.0/24 --gateway 10.1.0.1
  netpipe network add lab --subnet 10.1.0.0/24 --range 10.1.0.10-10.1.0.99 \\
      --exclude 10.1.0.50
  netpipe network add lab --subnet 10.1.0.0/23 --gateway 10.1.0.1 --exact
  netpipe network add acme --bridge br0 --vlan 10 --subnet 10.0.0.0/24")]
pub struct NetworkAddArgs {
    /// The name of the network; an attachment that specifies no network uses the network named
    /// after its link
    name: NetworkName,
    #[command(flatten)]
    options: NetworkAddOptions,
    /// Remove the network's inbound access list
    #[arg(long, conflicts_with = "inbound")]
    no_in: bool,
    /// Remove the network's outbound access list
    #[arg(long, conflicts_with = "outbound")]
    no_out: bool,
    /// Remove the tenant's exit
    #[arg(long, conflicts_with = "exit")]
    no_exit: bool,
    /// Turn the network's port security off
    #[arg(long, conflicts_with = "port_security")]
    no_port_security: bool,
    /// Connect an internal network to external networks
    #[arg(long, conflicts_with = "internal")]
    no_internal: bool,
    /// Create or change; omitted options get their defaults
    ///
    /// That includes --tenant, so repeat it to keep the network in its tenant. With a tenant or NAT,
    /// an omitted subnet or gateway stays. If the command omits an access list, port security,
    /// --internal or an exit, it is refused: remove those with their --no-… options.
    #[arg(long)]
    exact: bool,
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

define_json_view! {
        /// A network's name and settings.
        pub NetworkView of network: (NetworkName, NetworkSpec) {
        name: &'a NetworkName = &network.0,
        #[serde(flatten)]
        spec: &'a NetworkSpec = &network.1,
    }
}

impl RunCommand for NetworkCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(match self {
            Self::List | Self::Show(_) => true,
            Self::Add(add) => add.dry_run,
            Self::Del(_) => false,
        })
    }

    fn requested_objects(&self, ctx: &Context) -> Option<HostObjectRequest> {
        let Self::Add(add) = self else { return None };
        let mut request = add.to_request(ctx).ok()?;
        if !request.implies_tenant {
            request.spec.tenant = add.effective_tenant().ok()?;
        }
        Some(HostObjectRequest::Network(add.name.clone(), Box::new(request)))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del(NetworkNameArg { name }) => delete_network(ctx, &name, out)?,
            Self::List => {
                let networks = network::list(ctx)?;
                let columns = OptionalColumns::for_networks(networks.iter().map(|(_, spec)| spec));
                out.print_json_or_table(
                    &format_table_header(columns),
                    networks.iter().map(NetworkView::from),
                    |view| format_table_row(view, columns),
                );
                print_unregistered_networks(ctx, out);
            }
            Self::Show(NetworkNameArg { name }) => print_network_details(ctx, name, out)?,
        }
        Ok(())
    }
}

/// Names the networks that `netpipe list` shows and `network list` omits. They get no row, because
/// scripts rely on each row being a registered network.
fn print_unregistered_networks(ctx: &Context, out: &ConsolePrinter) {
    if out.is_json() {
        return;
    }
    let names = network::list_unregistered(ctx).unwrap_or_default();
    if !names.is_empty() {
        ConsolePrinter::print_notice(&format!(
            "in use, but not registered: {}",
            join_with_commas(&names)
        ));
    }
}

fn delete_network(ctx: &Context, name: &NetworkName, out: &ConsolePrinter) -> Result<()> {
    refuse_if_made_by_docker(ctx, RemovedObject::Network(name))?;

    // A link can be attached to the network without having a record, for example after records were
    // lost. Removing the network would cut off such a stray link.
    let is_being_removed = |candidate: &NetworkName, _: &NetworkSpec| candidate == name;
    stray_links::refuse_network_removal_if_strays(ctx, is_being_removed)?;
    recover::remove_attachments_of_gone_targets(ctx, is_being_removed)?;

    let had_link = matches!(network::find(ctx, name), Ok(Some(spec)) if spec.has_link());
    let removed = network::delete(ctx, name)?;
    if had_link {
        mirrored_network::sync_changed_networks(ctx, std::slice::from_ref(name));
    }

    out.print_change_status_by_kind_and_name("removed", removed, "network", name.as_str());
    Ok(())
}

impl NetworkAddArgs {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let mut request = self.to_request(ctx)?;
        let auto_vlan = request.auto_vlan;
        let names_only_guards = request != NetworkRequest::default()
            && request.spec.without_security_guard_options() == NetworkSpec::default();
        let names_guard = request.spec.list_security_guards_that_are_set().next().is_some()
            || !request.removed_guards.is_empty();

        of_network::store_bridge_origin_in_waiting_networks(ctx)?;
        let existing = network::find(ctx, &self.name)?;
        if let Some(existing) = &existing
            && !self.exact
        {
            request.keep_bridge_and_tenant_of(existing);
            self.warn_if_existing_network_lacks_tenant(&request);
            self.reject_network_of_other_tenant(&request, existing)?;
            // Other projects may share the network, so a hook changes only its guards and IPv6.
            request.is_partial = !sidecar::is_compose_hook()
                || request
                    .spec
                    .with_omitted_options_from_recorded(existing)
                    .without_security_guard_options()
                    == existing.without_security_guard_options();
        }
        if !request.is_partial && !request.implies_tenant {
            request.spec.tenant = self.effective_tenant()?;
        }
        // An exit applies to all networks of a tenant, so a new network cannot have another.
        if existing.is_none()
            && let Some(tenant) = &request.spec.tenant
            && (self.no_exit || request.spec.exit.is_some())
        {
            exit::validate::reject_conflicting_exit(ctx, tenant, request.spec.exit.as_ref())?;
        }

        let is_partial = request.is_partial;
        let outcome = if self.exact || self.dry_run || is_partial {
            let change = ExactObjectRequest::for_network(ctx, self.name.clone(), request)?;
            if self.dry_run {
                return exact_output::print_dry_run(ctx, &change, out);
            }
            change.apply(ctx)?
        } else {
            let is_new = self.create_network(ctx, request, out)?;
            ExactApplyOutcome {
                action: is_new.then_some(ChangeAction::Add),
                differences: Vec::new(),
            }
        };

        let record = ctx.registry()?.network_record(&self.name)?;
        let is_from_docker = record.is_some_and(|record| record.is_declared_by_docker());
        let stored_spec = network::find(ctx, &self.name)?;
        let changes_only_guards =
            existing.as_ref().map(NetworkSpec::without_security_guard_options)
                == stored_spec.as_ref().map(NetworkSpec::without_security_guard_options);

        // Guarding a topology's or a project's network does not take it from them. Docker's is taken,
        // because Docker would create it again without the guard.
        let only_guards = names_only_guards || (names_guard && changes_only_guards);
        let claims = !only_guards || self.exact || is_from_docker || sidecar::is_compose_hook();
        if claims && outcome.action != Some(ChangeAction::Add) {
            let network_name = SharedObjectName::Network(self.name.clone());
            record_topology_or_command_as_user(ctx, &[network_name])?;
        }

        let is_managed = stored_spec.as_ref().is_some_and(NetworkSpec::is_managed);
        let has_link = stored_spec.as_ref().is_some_and(NetworkSpec::has_link);
        if outcome.action == Some(ChangeAction::Change) || has_link {
            mirrored_network::sync_changed_networks(ctx, std::slice::from_ref(&self.name));
        }

        if let Some(spec) = stored_spec.as_ref().filter(|_| is_managed && is_partial) {
            firewall_check::warn_if_network_blocked(ctx, &self.name, spec);
        }

        // The output repeats the network's settings if netpipe may have chosen some of them, such
        // as the VLAN for `--vlan auto` or the subnet of a managed network.
        let shown_spec = if auto_vlan || is_managed { stored_spec } else { None };
        self.print_outcome(&outcome, shown_spec, out);
        Ok(())
    }

    fn to_request(&self, ctx: &Context) -> Result<NetworkRequest> {
        let request = self.options.clone().into_request()?;
        // A name that no tenant can have is no obstacle if the network keeps the tenant that it has.
        let recorded = match self.name.to_default_tenant() {
            Err(_) if !self.exact => network::find(ctx, &self.name)?,
            _ => None,
        };
        let mut request = request.with_vlan_defaults(&self.name, recorded.as_ref())?;
        for (is_named, guard) in [
            (self.no_in, Guard::In),
            (self.no_out, Guard::Out),
            (self.no_port_security, Guard::PortSecurity),
            (self.no_internal, Guard::Internal),
            (self.no_exit, Guard::Exit),
        ] {
            request.removed_guards.extend(is_named.then_some(guard));
        }
        Ok(request)
    }

    /// All tenants share the names of networks, so another tenant more likely means another network
    /// than a move. A command without options asks for a tenant with the network's name.
    fn reject_network_of_other_tenant(
        &self,
        request: &NetworkRequest,
        existing: &NetworkSpec,
    ) -> Result<()> {
        let has_no_options = *request == NetworkRequest::default();
        let names_tenant = self.options.tenant.is_some() && existing.tenant.is_some();
        if (has_no_options || names_tenant) && self.effective_tenant()? != existing.tenant {
            return Err(network::owned_by_other_tenant_error(&self.name, existing));
        }
        Ok(())
    }

    /// Returns the tenant that the network belongs to, unless `--vlan` has implied one:
    ///
    /// - With `--tenant`, it is that tenant.
    /// - With `--nat`, `--parent` or `--subnet` but no `--tenant`, there is none.
    /// - With none of these, the tenant is named after the network, and `--bridge` is rejected.
    fn effective_tenant(&self) -> Result<Option<TenantName>> {
        if self.options.tenant.is_some()
            || self.options.nat
            || self.options.parent.is_some()
            || !self.options.subnets.is_empty()
        {
            return Ok(self.options.tenant.clone());
        }
        if self.options.bridge.is_some() {
            let error = Error::usage("a network on a bridge needs --subnet");
            return Err(error.with_hint(
                "specify a subnet, or pass --nat or --tenant to choose one automatically",
            ));
        }

        self.name.to_default_tenant().map(Some)
    }

    /// Points out that an existing network lacks the tenant that a new one would get.
    fn warn_if_existing_network_lacks_tenant(&self, request: &NetworkRequest) {
        if let Some(bridge) = &request.spec.bridge
            && request.implies_tenant
            && request.spec.tenant.is_none()
        {
            let name = &self.name;
            let tenant = name.to_default_tenant().map_or("NAME", |_| name.as_str());
            ConsolePrinter::print_notice(&format!(
                "network `{name}` stays on `{bridge}`, without a tenant; to give it one: {}",
                command!("netpipe network add", name, "--tenant", tenant)
            ));
        }
    }

    fn create_network(
        &self,
        ctx: &Context,
        request: NetworkRequest,
        out: &ConsolePrinter,
    ) -> Result<bool> {
        // Read these values for the messages below, before `network::add` consumes the request.
        let only_manages_addresses = !request.spec.has_link();
        let is_internal = request.spec.internal;
        if !network::add(ctx, &self.name, request)? {
            return Ok(false);
        }

        // A network with nothing but a subnet is useful if it is named after a link such as `br0`,
        // because attachments to a link use the network of the same name. With any other name, the
        // user may have wanted a network for Docker.
        let name = self.name.as_str();
        if only_manages_addresses && !is_named_after_link(name) {
            out.print_warning(&format!(
                "a network with only --subnet just manages addresses, and Docker cannot use \
                     it; for `docker run --network`, run: {}",
                command!("netpipe network add", name, "--tenant", name)
            ));
        }
        // Docker accepts `-p` on an internal network, and silently publishes nothing.
        if is_internal {
            ConsolePrinter::print_notice(
                "an internal network has no published ports; to block only outbound connections, \
                 repeat this command with `--out none --no-internal` instead of --internal",
            );
        }
        Ok(true)
    }

    fn print_outcome(
        &self,
        outcome: &ExactApplyOutcome,
        shown_spec: Option<NetworkSpec>,
        out: &ConsolePrinter,
    ) {
        let verb = match outcome.action {
            Some(ChangeAction::Add) => "registered",
            Some(ChangeAction::Change) => "updated",
            Some(ChangeAction::Remove) | None => "there already",
        };
        let mut line = format!("{verb}: network {}", self.name);
        let mut view = json!({ "name": self.name });
        if let Some(spec) = shown_spec {
            line.push_str(&describe_settings(&spec));
            view = json!(NetworkView::from(&(self.name.clone(), spec)));
        }

        view["made"] = (outcome.action == Some(ChangeAction::Add)).into();
        if outcome.action == Some(ChangeAction::Change) {
            view["updated"] = true.into();
        }
        if self.exact || !outcome.differences.is_empty() {
            view["changes"] = json!(outcome.differences);
        }

        out.print_json_or_line(&view, &line);
        exact_output::print_corrected_differences(&outcome.differences, out);
    }
}

/// Returns whether a link called `name` exists, or the name starts with `br` or `ovs`, so that
/// `attach` would create it as a bridge.
fn is_named_after_link(name: &str) -> bool {
    name.starts_with("br")
        || name.parse::<IfName>().is_ok_and(|ifname| name_starts_with_ovs(&ifname))
        || std::path::Path::new("/sys/class/net").join(name).exists()
}

fn describe_settings(spec: &NetworkSpec) -> String {
    let mut parts = Vec::new();
    if let Some(tenant) = &spec.tenant {
        parts.push(format!(" of tenant {tenant}"));
    }
    if let Some(id) = spec.vlan {
        parts.push(format!(" in VLAN {id}"));
    }
    for subnet in &spec.subnets {
        parts.push(format!(", {subnet}"));
    }
    if let Some(carrier) = spec.carried_by {
        parts.push(format!(", carried by {}", describe_fabric_or_trunk(carrier)));
    }
    for router in &spec.default_route_via {
        parts.push(format!(" --default-route={router}"));
    }
    for option in spec.default_access_lists().to_shell_options() {
        parts.push(format!(" {option}"));
    }
    if let Some(exit) = &spec.exit {
        parts.push(format!(" {}", command!("--exit", exit)));
    }
    parts.concat()
}

fn describe_fabric_or_trunk(carrier: CarriedBy) -> &'static str {
    match carrier {
        CarriedBy::Fabric => "the fabric",
        CarriedBy::Trunk => "a trunk",
    }
}

/// The exit status of `network show` for a network that is in use but not registered: not found.
const NOT_REGISTERED_EXIT_STATUS: u8 = 4;

fn print_network_details(ctx: &Context, name: NetworkName, out: &ConsolePrinter) -> Result<()> {
    let spec = match network::find(ctx, &name)? {
        Some(spec) => spec,
        None if network::list_unregistered(ctx)?.contains(&name) => {
            ConsolePrinter::print_notice(&format!(
                "network `{name}` is not registered, so it has no settings, and ends with its \
                 last attachment; to register it: {}",
                command!("netpipe network add", name, "--bridge BRIDGE --subnet SUBNET")
            ));
            // Scripts test with this command whether they still have to register a network.
            out.set_exit_status(NOT_REGISTERED_EXIT_STATUS);
            NetworkSpec::default()
        }
        None => {
            let error = Error::not_found(format!("no such network: {name}"));
            return Err(error.with_hint("see `netpipe network list`"));
        }
    };
    let allocations = ip::read_allocated_ips_with_owners(ctx, Some(&name))?;
    let addresses: Vec<_> = allocations.iter().map(ip::RegisteredAddressView::from).collect();

    let network = (name, spec);
    let view = NetworkView::from(&network);
    let mut details = json!(view);
    details["addresses"] = json!(addresses);
    out.print_json(&details);

    let columns = OptionalColumns::for_networks([view.spec]);
    out.print_table(
        &split_column_names(&format_table_header(columns)),
        [format_table_row(&view, columns)],
    );

    if view.spec.has_access_lists() || view.spec.port_security {
        out.print_line("");
    }
    if view.spec.port_security {
        out.print_field("security", "port security by default");
    }
    for (key, text) in view.spec.default_access_lists().format_access_list_per_direction() {
        if let Some(text) = text {
            out.print_field(key, text);
        }
    }

    if !addresses.is_empty() {
        out.print_line("");
        ip::print_address_table(&addresses, out);
    }
    Ok(())
}

/// The columns that a table has only if one of its networks needs them.
#[derive(Clone, Copy, Default)]
struct OptionalColumns {
    tenant: bool,
    carrier: bool,
    mtu: bool,
    dns: bool,
}

impl OptionalColumns {
    fn for_networks<'n>(specs: impl IntoIterator<Item = &'n NetworkSpec>) -> Self {
        specs.into_iter().fold(Self::default(), |columns, spec| Self {
            tenant: columns.tenant || spec.is_managed(),
            carrier: columns.carrier || spec.carried_by.is_some(),
            mtu: columns.mtu || spec.mtu.is_some(),
            dns: columns.dns || !spec.dns.is_empty(),
        })
    }
}

fn format_table_header(columns: OptionalColumns) -> String {
    let mut header = String::from("NETWORK BRIDGE VLAN SUBNETS GATEWAYS RANGES EXCLUDED");
    for (is_shown, names) in [
        (columns.tenant, " TENANT OUTSIDE"),
        (columns.carrier, " CARRIER"),
        (columns.mtu, " MTU"),
        (columns.dns, " DNS"),
    ] {
        if is_shown {
            header += names;
        }
    }
    header
}

/// Formats the OUTSIDE column: how the network's traffic reaches the outside.
pub(super) fn format_nat_or_exit(spec: &NetworkSpec) -> String {
    match (spec.has_outbound_nat(), &spec.exit) {
        (true, Some(exit)) => format!("exit {exit}"),
        (true, None) => "NAT".into(),
        _ if spec.internal => "internal".into(),
        _ => "-".into(),
    }
}

fn format_table_row(view: &NetworkView<'_>, columns: OptionalColumns) -> Vec<String> {
    let card = view.spec.parent.as_ref().map(|card| format!("macvlan:{card}"));
    let via_own_routers =
        format!(" (default route: {})", comma_list_or_dash(&view.spec.default_route_via));
    let default_route_text = if !view.spec.default_route_via.is_empty() {
        via_own_routers.as_str()
    } else if view.spec.default_route {
        " (default route)"
    } else {
        ""
    };
    let mut cells = vec![
        view.name.to_string(),
        card.unwrap_or_else(|| comma_list_or_dash(&view.spec.bridge)),
        comma_list_or_dash(view.spec.vlan),
        comma_list_or_dash(&view.spec.subnets),
        comma_list_or_dash(&view.spec.gateways) + default_route_text,
        comma_list_or_dash(&view.spec.ranges),
        comma_list_or_dash(&view.spec.exclude),
    ];
    if columns.tenant {
        cells.extend([comma_list_or_dash(&view.spec.tenant), format_nat_or_exit(view.spec)]);
    }
    cells.extend(columns.carrier.then(|| comma_list_or_dash(view.spec.carried_by)));
    cells.extend(columns.mtu.then(|| comma_list_or_dash(view.spec.mtu)));
    cells.extend(columns.dns.then(|| comma_list_or_dash(&view.spec.dns)));
    cells
}

#[cfg(test)]
mod tests {
    use super::is_named_after_link;

    #[test]
    fn a_bridge_that_attach_would_create_counts_as_a_link() {
        assert!(is_named_after_link("br-missing"));
        assert!(is_named_after_link("ovs-missing"));
        assert!(!is_named_after_link("shop-missing"));
    }
}
