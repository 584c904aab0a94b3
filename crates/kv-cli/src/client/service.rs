//! `netpipe service`: lists the tenants' services, and announces and discovers addresses by name.
//!
//! These are two separate things that share a command. A *tenant's service* is a load-balanced
//! address for containers. This crate knows nothing about tenants, so `list` and `show` get those
//! from a `TenantServiceLister`.
//!
//! An *announced address* needs no containers at all:
//! - `netpipe service register shop 10.0.0.5:8080` writes a key below `services/shop/`, with a
//!   lease that it keeps alive, so the key disappears if the host fails.
//! - `netpipe service resolve shop`, on any host, prints one of the addresses. If it runs a command
//!   instead, it records which address that command uses, so that the next one can pick the least
//!   used.
//! - `netpipe service watch shop` follows the addresses as they come and go.
//!
//! Start at `ServiceSubcommand::run`. In `call_rpc!`, `kv` and `lease` before the dot stand for the
//! clients of etcd's services of those names.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::hash::{BuildHasher as _, RandomState};

use clap::{Args, Subcommand};
use tokio::sync::Notify;

use super::child_process::SignalableChild;
use super::connect::KvConnectionArgs;
use super::key_changes::KeyRangeWatcher;
use super::lease::{RETRY_INTERVAL, run_keep_alive_loop};
use super::prelude::*;
use super::print::WriteOutFormat;
use super::session::{LeaseSession, SessionStopReason, TerminationSignals};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, run_and_print_warnings};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::service_announcement::{
    SERVICES_KEY_PREFIX, etcd_naming_endpoint_json, etcd_naming_endpoint_key,
};
use netpipe_spec::TenantName;
use netpipe_store::proto::mvccpb::KeyValue;
use netpipe_store::types::prefix_range_end;
use netpipe_store::{Compare, Op, Txn};
use netpipe_sys::signal::Interrupt;

/// An address that has been announced for a service name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AnnouncedAddress {
    service: String,
    /// The announced address, usually as `HOST:PORT`.
    address: String,
}

/// Show load-balanced services and their backends; announce and discover addresses
///
/// In a tenant, containers with the label netpipe.service=NAME share one service address. `list`
/// and `show` describe these services.
///
/// Any program can also announce HOST:PORT under a name. The announcement is a key below
/// services/NAME/, in the format that the resolver of etcd's Go client reads, so a gRPC client can
/// find it at etcd:///services/NAME.
#[derive(Debug, Subcommand)]
pub enum ServiceSubcommand {
    /// List the services with their addresses and backends
    ///
    /// Each announced address is printed as a line `NAME HOST:PORT`. A table of the tenants'
    /// services follows, with a row for each backend. With --endpoints, only the addresses
    /// announced on those servers are listed.
    #[command(after_long_help = "\
JSON:
  An array. An announced address has only `service` and `address`; a tenant's
  service has the fields of `netpipe service show`.

Examples:
  netpipe service list
  netpipe service list --tenant shop")]
    List(ServiceListArgs),
    /// Show a service's addresses and ports, and the host, state and connections of each backend
    ///
    /// Only a `healthy` backend gets new connections. The other states are `starting`, `unhealthy`,
    /// `paused`, `stopping`, `stopped`, `drained` and `unreachable`. CONNECTIONS counts a backend's
    /// open inbound connections, and is `unknown` if the agent of its host does not answer within 2
    /// seconds.
    #[command(after_long_help = "\
JSON:
  service, tenant, network, address, addresses, ports
  conflicts  host, protocol, port, holder
  backends   target, host, addresses, state, connections, ports

Examples:
  netpipe service show api
  netpipe service show api --tenant shop --json")]
    Show {
        /// The name of the service, or NAME.TENANT
        #[arg(value_parser = validate_service_name_chars)]
        name: String,
        /// The tenant of the service, if several tenants have a service with that name
        #[arg(long, value_name = "NAME")]
        tenant: Option<TenantName>,
    },
    /// Announce an address under a name while this program or COMMAND is running
    ///
    /// If the host fails, the address expires after --ttl.
    #[command(after_long_help = "\
Examples:
  netpipe service register shop 10.0.0.5:8080
  netpipe service register shop 10.0.0.5:8080 -- shop-server --port 8080")]
    Register(ServiceRegisterArgs),
    /// Print the addresses that are announced under a name, and then each addition and removal
    #[command(after_long_help = "\
Example:
  netpipe service watch shop")]
    Watch {
        /// The announced name
        #[arg(value_parser = validate_service_name_chars)]
        name: String,
    },
    /// Print one of the addresses that are announced under a name
    ///
    /// Any of the addresses may be chosen, so that callers are spread evenly. With COMMAND, netpipe
    /// chooses the address that the fewest commands are using, and passes it to COMMAND in
    /// SERVICE_ADDRESS.
    #[command(after_long_help = "\
Examples:
  curl http://$(netpipe service resolve shop)/
  netpipe service resolve database -- sh -c 'backup --from $SERVICE_ADDRESS'")]
    Resolve {
        /// The announced name
        #[arg(value_parser = validate_service_name_chars)]
        name: String,
        /// The command that uses the address, and its arguments
        #[arg(last = true)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, Args)]
pub struct ServiceListArgs {
    /// List only this service
    #[arg(value_parser = validate_service_name_chars)]
    name: Option<String>,
    /// List only the services of this tenant, without announced addresses
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
}

#[derive(Debug, Args)]
pub struct ServiceRegisterArgs {
    /// The name under which the address is announced
    #[arg(value_parser = validate_service_name_chars)]
    name: String,
    /// The address, as HOST:PORT
    #[arg(value_parser = validate_host_and_port)]
    address: String,
    /// The time after which the address of a failed host expires
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
    /// The command that serves the address, and its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The prefix of the keys that record which commands are using each announced address.
const USAGE_KEY_PREFIX: &str = "service-uses/";

/// The time after which a dead command no longer counts as using an address, in seconds.
const USAGE_LEASE_TTL_SECS: i64 = 30;

/// Lists the services of tenants. The main program implements this, so that the store's commands
/// need not know tenants.
pub trait TenantServiceLister {
    fn list(
        &self,
        ctx: &Context,
        name: Option<&str>,
        tenant: Option<&TenantName>,
    ) -> Result<TenantServiceListOutput>;
    fn print_details(
        &self,
        ctx: &Context,
        name: &str,
        tenant: Option<&TenantName>,
        out: &ConsolePrinter,
    ) -> Result<()>;
}

pub struct TenantServiceListOutput {
    /// One JSON object for each service.
    pub json: Vec<serde_json::Value>,
    pub print_table: Box<dyn FnOnce(&ConsolePrinter)>,
}

impl ServiceSubcommand {
    /// Runs the subcommand. `has_explicit_server` is set if the options name servers, which may not
    /// hold this host's records.
    pub fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        has_explicit_server: bool,
        printer: ResponsePrinter<'_>,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        let server = || KvServerConnector::from_options(connect, global, "service");
        match self {
            // The named servers may not hold this host's records, so list only what is announced
            // there.
            Self::List(list) if has_explicit_server && list.tenant.is_none() => {
                printer.print(&list.fetch_announced_addresses(connect, global)?)
            }
            Self::List(list) => list.run(connect, global, printer, tenants),
            Self::Show { name, tenant } => {
                // With etcdctl's option for JSON output, use a console printer in JSON mode
                // (`true`) instead of the usual one.
                let as_json =
                    (printer.format == WriteOutFormat::Json).then(|| ConsolePrinter::new(true));
                let out = as_json.as_ref().unwrap_or(printer.out);
                let ctx = global.build_context(StoreAccessMode::Report, Interrupt::default())?;
                run_and_print_warnings(ctx, out, |ctx| {
                    tenants.print_details(ctx, &name, tenant.as_ref(), out)
                })
            }
            Self::Register(args) => {
                server()?.connect_and_run(|remote| async move { args.run(&remote, printer).await })
            }
            Self::Watch { name } => server()?.connect_and_run(|remote| async move {
                print_address_changes(&remote, &name, printer).await
            }),
            Self::Resolve { name, command } => server()?.connect_and_run(|remote| async move {
                pick_address_and_print_or_run(&remote, &name, &command, printer).await
            }),
        }
    }
}

fn validate_service_name_chars(text: &str) -> Result<String, String> {
    if netpipe_spec::AnnouncedPort::is_valid_name(text) {
        Ok(text.to_owned())
    } else {
        Err("a service name may contain only letters, digits, '.', '-' and '_'".into())
    }
}

/// Validates the length and the characters of an address. Unlike `validate_host_and_port`, this
/// requires no port.
fn validate_address_chars(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:[]%".contains(c);
    if (1..=253).contains(&text.len()) && text.chars().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err(invalid_address_message())
    }
}

fn invalid_address_message() -> String {
    "write an address as HOST:PORT, such as 10.0.0.5:8080".into()
}

/// Validates an address to announce, which must be `HOST:PORT`. Addresses that other programs
/// announce need not have a port.
fn validate_host_and_port(text: &str) -> Result<String, String> {
    let parts = text.rsplit_once(':');
    let has_port = parts.is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if !has_port {
        return Err(invalid_address_message());
    }
    validate_address_chars(text)
}

/// Returns the announced addresses in the next snapshot from `watcher`. Skips keys with an invalid
/// name or address.
///
/// A new watcher's first snapshot is the present state, so this also serves for a single read.
async fn next_announced_address_set(
    watcher: &mut KeyRangeWatcher<'_>,
) -> Result<BTreeSet<AnnouncedAddress>> {
    let kvs = watcher.next_snapshot().await?.kvs;
    Ok(kvs
        .iter()
        .filter_map(|kv| parse_announcement_key(&kv.key))
        .collect())
}

/// Parses a key of the form `services/NAME/ADDRESS`, which may have more parts after the address.
fn parse_announcement_key(key: &[u8]) -> Option<AnnouncedAddress> {
    let text = std::str::from_utf8(key).ok()?;
    let (service, rest) = text.strip_prefix(SERVICES_KEY_PREFIX)?.split_once('/')?;
    let address = rest.split('/').next()?;
    Some(AnnouncedAddress {
        service: validate_service_name_chars(service).ok()?,
        address: validate_address_chars(address).ok()?,
    })
}

fn prefix_to_key_range(prefix: String) -> (Vec<u8>, Vec<u8>) {
    let end = prefix_range_end(prefix.as_bytes());
    (prefix.into(), end)
}

impl ServiceListArgs {
    /// Fetches the announced addresses. The embedded store has none, because announcing needs a
    /// server.
    fn fetch_announced_addresses(
        &self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
    ) -> Result<Vec<AnnouncedAddress>> {
        let Some(client_config) = connect.resolve_client_config(global)? else {
            return Ok(Vec::new());
        };

        let name = self.name.as_ref();
        let prefix = name.map_or_else(
            || SERVICES_KEY_PREFIX.into(),
            |name| format!("{SERVICES_KEY_PREFIX}{name}/"),
        );

        let server = KvServerConnector::new(client_config, connect.command_timeout)?;
        let addresses = server.connect_and_run(|remote| async move {
            next_announced_address_set(&mut KeyRangeWatcher::new(
                &remote,
                prefix_to_key_range(prefix),
            ))
            .await
        })?;
        Ok(addresses.into_iter().collect())
    }

    /// Lists the announced addresses and the tenants' services. If there are no tenant services,
    /// the output and errors are the same as for announced addresses alone.
    fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        printer: ResponsePrinter<'_>,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        let out = printer.out;
        let tenant = self.tenant.as_ref();
        // Ask for the tenants' services. Also note whether the store is unreachable, in which case
        // they come from a local copy.
        let ctx = global.build_context(StoreAccessMode::Report, Interrupt::default());
        let tenant_services = ctx.and_then(|ctx| {
            ctx.run_final_operation(&|warning| out.print_warning(warning), |ctx| {
                Ok((
                    tenants.list(ctx, self.name.as_deref(), tenant)?,
                    ctx.records.is_offline(),
                ))
            })
        });

        let (services, is_offline) = match tenant_services {
            Ok(listed) => listed,
            Err(error) => return self.print_announced_only(connect, global, printer, error),
        };

        // Announced addresses belong to no tenant, and cannot be read while the store is
        // unreachable. If there is nothing else to show, try anyway, so that the user sees that
        // error.
        let has_services = !services.json.is_empty();
        let skips_announced = tenant.is_some() || (is_offline && has_services);
        let announced_addresses = if skips_announced {
            Vec::new()
        } else {
            self.fetch_announced_addresses(connect, global)?
        };

        if !has_services {
            return printer.print(&announced_addresses);
        }
        print_combined_list(&announced_addresses, services, printer)
    }

    /// Lists the announced addresses after listing the tenants' services has failed with `error`.
    /// Returns `error` instead with `--tenant`, or if the host uses the embedded store.
    fn print_announced_only(
        &self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        printer: ResponsePrinter<'_>,
        error: Error,
    ) -> Result<()> {
        // Announced addresses are no substitute if the user asked about a tenant, and the embedded
        // store has none.
        if self.tenant.is_some() || connect.resolve_client_config(global)?.is_none() {
            return Err(error);
        }

        let announced_addresses = self.fetch_announced_addresses(connect, global)?;
        printer
            .out
            .print_warning(&format!("the tenants' services are not listed: {error}"));
        printer.print(&announced_addresses)
    }
}

/// Prints the announced addresses, followed by the tenants' services.
fn print_combined_list(
    announced_addresses: &Vec<AnnouncedAddress>,
    services: TenantServiceListOutput,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let out = printer.out;
    let announced_json = announced_addresses
        .iter()
        .map(|announced| serde_json::json!(announced_address_to_json(announced)));
    let entries = Vec::from_iter(announced_json.chain(services.json));

    // JSON can be requested in two ways: with netpipe's own option, or with etcdctl's
    // `--write-out`.
    if out.is_json() {
        out.print_json(&entries);
    } else if printer.format == WriteOutFormat::Json {
        ConsolePrinter::new(true).print_json_line(&entries);
    } else {
        if !announced_addresses.is_empty() {
            printer.print(announced_addresses)?;
            out.print_line("");
        }
        (services.print_table)(out);
    }
    Ok(())
}

/// The state that a running announcement shares with the loop that supervises it.
#[derive(Default)]
struct Announcement {
    /// The current lease, or `None` before the first announcement.
    lease_id: Cell<Option<i64>>,
    /// Notified once, after the first announcement.
    first_success: Notify,
}

impl ServiceRegisterArgs {
    /// Keeps the address announced until the command exits or, without a command, until a signal
    /// arrives. The command starts after the first announcement.
    async fn run(self, remote: &KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let announcement = Announcement::default();
        let mut signals = TerminationSignals::install_handlers()?;
        let mut program = None;
        let announce = self.keep_address_announced(remote, &announcement);
        tokio::pin!(announce);

        // Keep the announcement running, and react to whatever happens first. The loop's result is
        // the exit status.
        let outcome = loop {
            tokio::select! {
                result = &mut announce => break result.map(|()| 0),
                () = announcement.first_success.notified() => match self.start_command_or_print(printer) {
                    Ok(started) => program = started,
                    Err(error) => break Err(error),
                },
                signal = signals.wait_for_signal() => match &program {
                    Some(program) => program.forward_signal(signal),
                    None if self.command.is_empty() => break Ok(0),
                    // The signal came before the command could start, so `register` ends as
                    // interrupted.
                    None => break Err(Error::interrupted(signal as i32)),
                },
                status = SignalableChild::wait_for_exit_if_started(&mut program) => break status,
            }
        };

        // However the loop has ended, withdraw the address at once instead of letting it expire.
        if let Some(lease_id) = announcement.lease_id.get() {
            self.withdraw_or_warn(remote, lease_id, printer).await;
        }
        printer.out.set_exit_status(outcome?);
        Ok(())
    }

    /// Withdraws the address by revoking its lease.
    async fn withdraw_or_warn(
        &self,
        remote: &KvServerConnection,
        lease_id: i64,
        printer: ResponsePrinter<'_>,
    ) {
        let request = pb::LeaseRevokeRequest { id: lease_id };
        if let Err(error) = call_rpc!(remote.call_at_most_once(lease.lease_revoke(request))) {
            let text = format!(
                "the address stays registered for up to {} seconds: {error}",
                self.ttl
            );
            printer.out.print_warning(&text);
        }
    }

    /// Starts the command, or else prints the announced address and returns `None`.
    fn start_command_or_print(
        &self,
        printer: ResponsePrinter<'_>,
    ) -> Result<Option<SignalableChild>> {
        if let Some(command) = self.command.split_first() {
            return SignalableChild::start(command, &[]).map(Some);
        }

        let address = AnnouncedAddress {
            service: self.name.clone(),
            address: self.address.clone(),
        };
        printer.print_stream_item(&vec![address])?;
        Ok(None)
    }

    /// Announces the address under a lease, and announces it again under a new lease whenever the
    /// lease is lost. Returns only if the first announcement fails.
    async fn keep_address_announced(
        &self,
        remote: &KvServerConnection,
        announcement: &Announcement,
    ) -> Result<()> {
        loop {
            let is_first_attempt = announcement.lease_id.get().is_none();
            match self.grant_lease_and_announce(remote).await {
                Ok(lease_id) => {
                    announcement.lease_id.set(Some(lease_id));
                    if is_first_attempt {
                        announcement.first_success.notify_one();
                    }
                    // This returns when the lease is lost, and the loop then announces the address
                    // again.
                    let result = run_keep_alive_loop(remote, lease_id, |_| Ok(())).await;
                    tracing::info!("the address is announced again: {result:?}");
                }
                Err(error) if is_first_attempt => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Gets a new lease, and announces the address under it. Returns the lease's ID.
    async fn grant_lease_and_announce(&self, remote: &KvServerConnection) -> Result<i64> {
        let request = pb::LeaseGrantRequest {
            ttl: self.ttl,
            // An ID of 0 lets the server choose one.
            id: 0,
        };
        let lease_id = call_rpc!(remote.call_with_failover(lease.lease_grant(request)))?.id;
        put_service_address_with_lease(remote, &self.name, &self.address, lease_id).await?;
        Ok(lease_id)
    }
}

/// Announces an address under a lease, in the format of etcd's `naming/endpoints` package.
async fn put_service_address_with_lease(
    remote: &KvServerConnection,
    service: &str,
    address: &str,
    lease: i64,
) -> Result<()> {
    let request = pb::PutRequest {
        key: etcd_naming_endpoint_key(service, address, lease),
        value: etcd_naming_endpoint_json(address),
        lease,
        ..pb::PutRequest::default()
    };
    call_rpc!(remote.call_with_failover(kv.put(request))).map(drop)
}

/// Implements `service watch`: prints the present addresses as additions, and then every change.
async fn print_address_changes(
    remote: &KvServerConnection,
    name: &str,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let mut watcher = KeyRangeWatcher::new(
        remote,
        prefix_to_key_range(format!("{SERVICES_KEY_PREFIX}{name}/")),
    );
    let mut previous = BTreeSet::new();
    loop {
        let current = next_announced_address_set(&mut watcher).await?;
        for (event, sign, announced_addresses) in [
            ("removed", '-', previous.difference(&current)),
            ("added", '+', current.difference(&previous)),
        ] {
            for AnnouncedAddress { service, address } in announced_addresses {
                let fields =
                    json_object! { "event": event, "service": service, "address": address };
                printer.print_stream_item(&SuccessMessage::new(
                    None,
                    format!("{sign} {address}"),
                    fields,
                ))?;
            }
        }
        previous = current;
    }
}

/// Implements `service resolve`: prints a random address, or runs `command` with the least used
/// one.
async fn pick_address_and_print_or_run(
    remote: &KvServerConnection,
    name: &str,
    command: &[OsString],
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let addresses = next_announced_address_set(&mut KeyRangeWatcher::new(
        remote,
        prefix_to_key_range(format!("{SERVICES_KEY_PREFIX}{name}/")),
    ))
    .await?;
    let mut addresses: Vec<AnnouncedAddress> = addresses.into_iter().collect();
    if addresses.is_empty() {
        let text = format!("service `{name}` has no address");
        return Err(Error::not_found(text).with_hint("see `netpipe service list`"));
    }

    // Start at a random address, which also breaks ties between equally used addresses.
    let random_index = RandomState::new().hash_one(name) % addresses.len() as u64;
    addresses.rotate_left(usize::try_from(random_index).unwrap_or(0));
    let Some(command) = command.split_first() else {
        let chosen = addresses.swap_remove(0);
        return printer.print(&ResolvedAddressOutput(chosen));
    };

    // The use of the address is recorded under a lease, so that it ends even if this process is
    // killed.
    let mut session = LeaseSession::start(remote, USAGE_LEASE_TTL_SECS).await?;
    let outcome =
        run_with_least_used_address(remote, &mut session, name, &addresses, command).await;
    // Ignore errors: the lease expires by itself if it cannot be revoked now.
    let _ = session.revoke_lease().await;
    printer.out.set_exit_status(outcome?);
    Ok(())
}

/// Picks the least used address, records its use under the session's lease, and runs the command
/// with it. Returns the command's exit status.
async fn run_with_least_used_address(
    remote: &KvServerConnection,
    session: &mut LeaseSession<'_>,
    name: &str,
    addresses: &[AnnouncedAddress],
    command: (&OsString, &[OsString]),
) -> Result<u8> {
    let address = claim_least_used_address(remote, name, addresses, session.lease_id()).await?;
    let mut program = SignalableChild::start(command, &[("SERVICE_ADDRESS", address.into())])?;
    // Wait for the command while keeping the lease alive. A signal is passed on to the command, and
    // the loss of the lease does not stop it.
    loop {
        let stop = tokio::select! {
            status = program.wait_for_exit() => return status,
            stop = session.keep_alive_until_stopped() => stop,
        };
        if let SessionStopReason::Signal(signal) = stop {
            program.forward_signal(signal);
        }
    }
}

/// Picks the address with the fewest users, records this use under `lease`, and returns the
/// address.
///
/// Each use is a key `service-uses/NAME/ADDRESS/LEASE`. Every client also writes the shared key
/// `service-uses/NAME` in its transaction, so that concurrent choices conflict and retry.
async fn claim_least_used_address(
    remote: &KvServerConnection,
    name: &str,
    addresses: &[AnnouncedAddress],
    lease: i64,
) -> Result<String> {
    let shared_key = format!("{USAGE_KEY_PREFIX}{name}");
    loop {
        let uses = read_shared_and_usage_keys(remote, &shared_key).await?;
        let address = pick_least_used_address(&shared_key, addresses, &uses);

        // Record that this client uses the address, unless another client has recorded a use since
        // the read.
        let last_write = uses.iter().find(|kv| kv.key == shared_key.as_bytes());
        let is_unchanged = Compare::mod_revision_equals(
            shared_key.clone(),
            // A key that does not exist has the revision 0.
            last_write.map_or(0, |kv| kv.mod_revision),
        );
        let usage_key = format!("{shared_key}/{address}/{lease:016x}");
        let puts = [
            Op::put(shared_key.clone(), ""),
            Op::put_leased(usage_key, "", lease),
        ];
        let request: pb::TxnRequest = Txn::when([is_unchanged]).then(puts).into();
        if call_rpc!(remote.call_with_failover(kv.txn(request)))?.succeeded {
            return Ok(address);
        }
    }
}

/// Reads `shared_key`, which is `service-uses/NAME`, and the keys of the uses below it, in one
/// range request.
async fn read_shared_and_usage_keys(
    remote: &KvServerConnection,
    shared_key: &str,
) -> Result<Vec<KeyValue>> {
    let range_start = shared_key.as_bytes().to_vec();
    let (_, range_end) = prefix_to_key_range(format!("{shared_key}/"));
    let request = pb::RangeRequest::from(RangeRequest::for_range(range_start, range_end));
    Ok(call_rpc!(remote.call_with_failover(kv.range(request)))?.kvs)
}

/// Returns the address that has the fewest keys among `uses`. In a tie, the first one wins.
fn pick_least_used_address(
    shared_key: &str,
    addresses: &[AnnouncedAddress],
    uses: &[KeyValue],
) -> String {
    let use_count = |announced: &&AnnouncedAddress| {
        let prefix = format!("{shared_key}/{}/", announced.address);
        uses.iter()
            .filter(|kv| kv.key.starts_with(prefix.as_bytes()))
            .count()
    };
    let least_used = addresses.iter().min_by_key(use_count);
    least_used
        .map(|announced| announced.address.clone())
        .unwrap_or_default()
}

impl PrintableResponse for Vec<AnnouncedAddress> {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for announced in self {
            output.push_line(format!("{} {}", announced.service, announced.address));
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        let rows = self
            .iter()
            .map(|announced| vec![announced.service.clone(), announced.address.clone()]);
        Some(("SERVICE|ADDRESS", rows.collect()))
    }

    fn to_json(&self) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(announced_address_to_json))
    }
}

fn announced_address_to_json(announced: &AnnouncedAddress) -> OrderedJson {
    json_object! { "service": &announced.service, "address": &announced.address }
}

/// The single address that `service resolve` prints for a script.
struct ResolvedAddressOutput(AnnouncedAddress);

impl PrintableResponse for ResolvedAddressOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(&self.0.address);
    }

    fn to_json(&self) -> OrderedJson {
        announced_address_to_json(&self.0)
    }
}
