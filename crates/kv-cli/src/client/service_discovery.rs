//! `netpipe service watch` and `resolve`: follow the addresses that are announced under a name, or
//! pick one of them.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::hash::{BuildHasher as _, RandomState};

use super::announced_address::{
    AnnouncedAddress, announced_address_to_json, next_announced_address_set, prefix_to_key_range,
};
use super::child_process::SignalableChild;
use super::key_changes::KeyRangeWatcher;
use super::prelude::*;
use super::session::{LeaseSession, SessionStopReason};
use netpipe_registry::service_announcement::SERVICES_KEY_PREFIX;
use netpipe_store::proto::mvccpb::KeyValue;
use netpipe_store::{Compare, Op, Txn};

/// The prefix of the keys that record which commands are using each announced address.
const USAGE_KEY_PREFIX: &str = "service-uses/";

/// The time after which a dead command no longer counts as using an address, in seconds.
const USAGE_LEASE_TTL_SECS: i64 = 30;

pub(super) async fn print_address_changes(
    remote: &KvServerConnection,
    name: &str,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let mut watcher =
        KeyRangeWatcher::new(remote, prefix_to_key_range(format!("{SERVICES_KEY_PREFIX}{name}/")));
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

pub(super) async fn pick_address_and_print_or_run(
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

async fn run_with_least_used_address(
    remote: &KvServerConnection,
    session: &mut LeaseSession<'_>,
    name: &str,
    addresses: &[AnnouncedAddress],
    command: (&OsString, &[OsString]),
) -> Result<u8> {
    let address = claim_least_used_address(remote, name, addresses, session.lease_id()).await?;
    let mut program = SignalableChild::start(command, &[("SERVICE_ADDRESS", address.into())])?;
    // The loss of the lease does not stop the command.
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
        let puts = [Op::put(shared_key.clone(), ""), Op::put_op_with_lease(usage_key, "", lease)];
        let request: pb::TxnRequest = Txn::when([is_unchanged]).then(puts).into();
        if call_rpc!(remote.call_with_failover(kv.txn(request)))?.succeeded {
            return Ok(address);
        }
    }
}

/// Reads `shared_key` and the keys of the uses below it, in one range request.
async fn read_shared_and_usage_keys(
    remote: &KvServerConnection,
    shared_key: &str,
) -> Result<Vec<KeyValue>> {
    let range_start = shared_key.as_bytes().to_vec();
    let (_, range_end) = prefix_to_key_range(format!("{shared_key}/"));
    let request = pb::RangeRequest::from(RangeRequest::for_range(range_start, range_end));
    Ok(call_rpc!(remote.call_with_failover(kv.range(request)))?.kvs)
}

/// In a tie, the first address wins.
fn pick_least_used_address(
    shared_key: &str,
    addresses: &[AnnouncedAddress],
    uses: &[KeyValue],
) -> String {
    let use_count = |announced: &&AnnouncedAddress| {
        let prefix = format!("{shared_key}/{}/", announced.address);
        uses.iter().filter(|kv| kv.key.starts_with(prefix.as_bytes())).count()
    };
    let least_used = addresses.iter().min_by_key(use_count);
    least_used.map_or_default(|announced| announced.address.clone())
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
