//! `netpipe service`: lists the tenants' services, and announces and discovers addresses by name.
//!
//! These are two separate things. A *tenant's service* is a load-balanced address for containers.
//! An *announced address* needs no containers: it is a key below `services/NAME/`, with a lease, so
//! that it disappears if its host fails.

use std::cell::Cell;
use std::ffi::OsString;

use clap::{Args, Subcommand};
use tokio::sync::Notify;

use super::announced_address::{
    AnnouncedAddress, validate_host_and_port, validate_service_name_chars,
};
use super::child_process::SignalableChild;
use super::connect::KvConnectionArgs;
use super::lease::{ETCDCTL_RENEWALS_PER_TTL, RETRY_INTERVAL, run_keep_alive_loop};
use super::prelude::*;
use super::print::WriteOutFormat;
use super::service_discovery::{pick_address_and_print_or_run, print_address_changes};
use super::service_list::{ServiceListArgs, TenantServiceLister};
use super::session::TerminationSignals;
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, run_and_print_warnings};
use netpipe_context::StoreAccessMode;
use netpipe_registry::service_announcement::{etcd_naming_endpoint_json, etcd_naming_endpoint_key};
use netpipe_spec::TenantName;
use netpipe_sys::signal::Interrupt;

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
    #[command(visible_alias = "ls")]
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
    #[command(visible_alias = "inspect")]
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
            // List only what is announced on the named servers.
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

        // The loop's result is the exit status.
        let outcome = loop {
            tokio::select! {
                result = &mut announce => break result.map(|()| 0),
                () = announcement.first_success.notified() => match self.start_command_or_print_announced_address(printer) {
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

    async fn withdraw_or_warn(
        &self,
        remote: &KvServerConnection,
        lease_id: i64,
        printer: ResponsePrinter<'_>,
    ) {
        let request = pb::LeaseRevokeRequest { id: lease_id };
        if let Err(error) = call_rpc!(remote.call_at_most_once(lease.lease_revoke(request))) {
            let text =
                format!("the address stays registered for up to {} seconds: {error}", self.ttl);
            printer.out.print_warning(&text);
        }
    }

    /// Starts the command, or else prints the announced address and returns `None`.
    fn start_command_or_print_announced_address(
        &self,
        printer: ResponsePrinter<'_>,
    ) -> Result<Option<SignalableChild>> {
        if let Some(command) = self.command.split_first() {
            return SignalableChild::start(command, &[]).map(Some);
        }

        let address =
            AnnouncedAddress { service: self.name.clone(), address: self.address.clone() };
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
                    let result =
                        run_keep_alive_loop(remote, lease_id, ETCDCTL_RENEWALS_PER_TTL, |_, _| {
                            Ok(())
                        })
                        .await;
                    tracing::info!("the address is announced again: {result:?}");
                }
                Err(error) if is_first_attempt => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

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
