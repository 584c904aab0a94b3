//! Answers the requests that other hosts send to this host's control port, over TLS and one per
//! connection. Callers are told apart by the public key in their certificate.

use std::net::{IpAddr, TcpStream};
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::admin::{self, FabricAdminClient};
use crate::admission::{AdmissionUndoLog, JoiningHost};
use crate::backup::host_survey::HostListSnapshot;
use crate::ca::{self, CaRotationHistory, FabricCa};
use crate::etcd_credentials::EtcdCredentials;
use crate::pki::{CaSigner, PublicKey};
use crate::protocol::{
    self, CertRenewalResponse, ControlChannel, ControlRequest, JoinCommitDecision, JoinHello,
    JoinOffer, JoinRequest, JoinResponse, MembershipCheckReply,
};
use crate::tls;
use crate::transport_switch::trial;
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_context::{HostGlobalOptions, SharedStoreConfig};
use netpipe_registry::fabric::{FabricHosts, FabricRecord, NodeRecord};
use netpipe_registry::trust::{HostRemovalRecord, RemovedHosts};
use netpipe_registry::{Registry, keys};
use netpipe_spec::HexBytes32;
use netpipe_store::Kv as _;

/// The maximum number of hosts to which a joining host measures the path MTU.
const MAX_PROBED_PEERS: usize = 32;

pub struct ControlRequestHandler {
    pub options: HostGlobalOptions,
    pub state_dir: PathBuf,
    /// Called when the host's membership has changed.
    pub wake: Box<dyn Fn() + Send + Sync>,
}

/// What a manager needs to serve one request: its own credentials, and the caller's public key.
struct ManagerSession {
    authority: CaSigner,
    history: CaRotationHistory,
    /// The settings with which this manager connects to the store.
    remote: SharedStoreConfig,
    admin: FabricAdminClient,
    caller: PublicKey,
}

struct Admission {
    response: JoinResponse,
    undo_log: AdmissionUndoLog,
}

impl ControlRequestHandler {
    pub fn serve_connection(&self, tcp: TcpStream) {
        // Log only at debug level, so that unauthenticated clients cannot fill the log.
        if let Err(error) = self.handle_request(tcp) {
            tracing::debug!(%error, "a caller was refused");
        }
    }

    fn handle_request(&self, tcp: TcpStream) -> Result<()> {
        let membership =
            FabricMembership::read(&self.state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
        let connection = protocol::read_tls_identity(&self.state_dir)?.new_server_connection()?;
        let mut channel =
            ControlChannel::handshake(tcp, connection).or_fail_with(|| "no handshake".into())?;

        let request: ControlRequest = channel.receive()?;
        self.answer_request(&mut channel, &membership, request)
    }

    fn answer_request(
        &self,
        channel: &mut ControlChannel,
        membership: &FabricMembership,
        request: ControlRequest,
    ) -> Result<()> {
        match request {
            // Even a removed host may send the next two requests. Such a host may still run a store
            // member, and must learn of a newer store so that it stops that member.
            ControlRequest::GetFabricRecord => respond(channel, Ok(&membership.fabric)),
            ControlRequest::CheckRemovalAndCa { ca: caller_ca } => {
                self.report_removal_or_new_ca(channel, membership, caller_ca)
            }

            // Only a manager may send the next three requests.
            ControlRequest::Managers(fabric) => {
                self.require_caller_is_manager(channel)?;
                respond(channel, self.save_fabric_record_if_newer(fabric))
            }
            ControlRequest::Knowledge => {
                self.require_caller_is_manager(channel)?;
                let known_hosts = HostListSnapshot::read(&self.state_dir, membership);
                respond(channel, Ok(known_hosts))
            }
            ControlRequest::TryTransport(fabric) => {
                self.require_caller_is_manager(channel)?;
                trial::serve(channel, &self.options, membership, &fabric)
            }

            // Only a manager can answer the remaining requests.
            ControlRequest::Join(hello) => {
                let manager = self.open_manager_session_for_caller(channel, membership)?;
                manager.handle_join(channel, &hello)
            }
            ControlRequest::Renew => {
                let manager = self.open_manager_session_for_caller(channel, membership)?;
                respond(channel, manager.renew_caller_certificate())
            }
            ControlRequest::AuthorityKey => {
                let manager = self.open_manager_session_for_caller(channel, membership)?;
                respond(channel, manager.ca_key_for_manager())
            }
            ControlRequest::EtcdCredentials => {
                let manager = self.open_manager_session_for_caller(channel, membership)?;
                let credentials = manager.read_etcd_credentials(&self.state_dir, membership);
                respond(channel, credentials)
            }
            ControlRequest::Leave { keeps_records } => {
                let manager = self.open_manager_session_for_caller(channel, membership)?;
                respond(channel, manager.remove_calling_host_from_fabric(keeps_records))
            }
            // The store was restored from a backup, and a host asks to be entered in it again, with
            // its records.
            ControlRequest::Readmit(name, records) => {
                let manager = self.open_manager_session_for_caller(channel, membership)?;
                let chain = channel.peer_certificate_chain();
                let ca_certificate = &manager.authority.certificate;
                let outcome = manager.admin.readmit_host_after_restore(
                    &chain,
                    ca_certificate,
                    &name,
                    &records,
                );
                respond(channel, outcome)
            }
        }
    }

    /// Returns the caller's public key. Refuses a caller that was removed from the fabric.
    fn require_caller_not_removed(&self, channel: &mut ControlChannel) -> Result<PublicKey> {
        let caller = require_caller_key(channel)?;
        if self.find_caller_removal_record(&caller).is_some() {
            return channel.refuse(removed_hosts::host_removed_error());
        }
        Ok(caller)
    }

    /// Refuses a caller that was removed, or has no valid manager certificate.
    fn require_caller_is_manager(&self, channel: &mut ControlChannel) -> Result<()> {
        self.require_caller_not_removed(channel)?;

        // Being a manager is proved by the certificate chain, checked against the CA that this host
        // trusts.
        let chain = channel.peer_certificate_chain();
        let trusted_ca_digest = ca::read_trusted_ca_digest(&self.state_dir)?;
        tls::verify_manager_chain(&chain, trusted_ca_digest, unix_now_secs())
            .or_else(|error| channel.refuse(error))
    }

    /// Opens a manager's session for the caller. Refuses the caller if it was removed, or if this
    /// host cannot work as a manager.
    fn open_manager_session_for_caller(
        &self,
        channel: &mut ControlChannel,
        membership: &FabricMembership,
    ) -> Result<ManagerSession> {
        let caller = self.require_caller_not_removed(channel)?;

        // Extend the deadline, so that waiting for the store does not count against the caller.
        channel.extend_deadline();
        self.open_manager_session(membership, caller).or_else(|error| channel.refuse(error))
    }

    /// Returns the record of the caller's removal from the fabric, if this host has learned of it.
    fn find_caller_removal_record(&self, caller: &PublicKey) -> Option<HostRemovalRecord> {
        // Treat a damaged file of removed hosts as empty: the controller rewrites it in its next
        // round, and the store has the removals too.
        let RemovedHosts(removals) =
            removed_hosts::read_removed_hosts_file(&self.state_dir).unwrap_or_default();
        removals.get(&caller.digest()).cloned()
    }

    /// Tells the caller whether it was removed, or whether its CA `caller_ca` was replaced.
    fn report_removal_or_new_ca(
        &self,
        channel: &mut ControlChannel,
        membership: &FabricMembership,
        caller_ca: HexBytes32,
    ) -> Result<()> {
        let caller = require_caller_key(channel)?;
        if let Some(removal) = self.find_caller_removal_record(&caller) {
            return respond(channel, Ok(MembershipCheckReply::Removed(removal)));
        }

        // Extend the deadline, so that waiting for the store does not count against the caller.
        channel.extend_deadline();
        let reply = self.reissue_certificate_if_ca_rotated(membership, caller, caller_ca);
        respond(channel, reply)
    }

    /// Saves `fabric` in the membership if it is newer than the saved one.
    fn save_fabric_record_if_newer(&self, fabric: FabricRecord) -> Result<()> {
        FabricMembership::update_membership_file(&self.state_dir, |stored| {
            stored.adopt_newer_fabric_record(fabric);
        })?;
        (self.wake)();
        Ok(())
    }

    /// Answers a caller that has not been removed and trusts the CA `caller_ca`. If that CA was
    /// replaced and this host has the new CA's key, returns the new CA and a new certificate.
    fn reissue_certificate_if_ca_rotated(
        &self,
        membership: &FabricMembership,
        caller: PublicKey,
        caller_ca: HexBytes32,
    ) -> Result<MembershipCheckReply> {
        let mut ca = FabricCa::finish_pending_install_and_read_ca(&self.state_dir)?;
        // A host without the CA's key cannot issue a certificate, so it has nothing to offer.
        let Some(authority) = ca.signer()? else {
            return Ok(MembershipCheckReply::Unchanged);
        };
        if !ca.is_successor_of(caller_ca) {
            return Ok(MembershipCheckReply::Unchanged);
        }

        let certificate = authority.issue_host_certificate(&caller)?;

        // `ca` was read with its private key, which the caller may receive only if it is a manager,
        // or was one at the rotation.
        let may_receive_key = ca.was_manager_at_rotation(caller.digest())
            || self.is_caller_listed_as_manager(membership, caller)?;
        if !may_receive_key {
            ca.key = None;
        }
        Ok(MembershipCheckReply::CaRotated { ca, certificate })
    }

    fn is_caller_listed_as_manager(
        &self,
        membership: &FabricMembership,
        caller: PublicKey,
    ) -> Result<bool> {
        let session = self.open_manager_session(membership, caller)?;
        let (_name, node) = session.find_calling_host()?;
        Ok(node.manager)
    }

    /// Connects to the store as a manager. Fails if this host lacks the CA's key or has been
    /// removed.
    fn open_manager_session(
        &self,
        membership: &FabricMembership,
        caller: PublicKey,
    ) -> Result<ManagerSession> {
        let ca = FabricCa::finish_pending_install_and_read_ca(&self.state_dir)?;
        let authority = match ca.signer()? {
            Some(signer) if !removed_hosts::is_this_host_removed(&self.state_dir) => signer,
            _ => return Err(Error::unreachable("it is not a manager of the fabric")),
        };

        let etcd = match membership.etcd {
            Some(_) => self.options.load_settings()?.remote,
            None => None,
        };
        let remote =
            admin::store_client_config_as_manager(&self.state_dir, membership, etcd.as_ref())?;
        let runs_own_store = membership.etcd.is_none();
        let admin = FabricAdminClient::open(&remote, runs_own_store)?;
        Ok(ManagerSession { authority, history: ca.history, remote, admin, caller })
    }
}

/// Returns the public key in the caller's certificate. Refuses a caller without a usable key.
fn require_caller_key(channel: &mut ControlChannel) -> Result<PublicKey> {
    let chain = channel.peer_certificate_chain();
    match chain.first().and_then(PublicKey::from_certificate) {
        Some(key) => Ok(key),
        None => channel.refuse(Error::usage("a host's key must be a P-256 key")),
    }
}

/// Sends `outcome` as the response. Fails if `outcome` is an error, or cannot be sent.
fn respond<T: Serialize>(channel: &mut ControlChannel, outcome: Result<T>) -> Result<()> {
    channel.reply(outcome)?;
    Ok(())
}

impl ManagerSession {
    /// Returns the calling host's name and record. The host is found by its key alone, because its
    /// certificate may have expired.
    fn find_calling_host(&self) -> Result<(String, NodeRecord)> {
        let hosts = self.admin.read_hosts()?;
        let host = hosts.find_host_by_public_key_digest(self.caller.digest());
        let (name, node) = host.ok_or_else(removed_hosts::host_removed_error)?;
        Ok((name.into(), node.clone()))
    }

    fn renew_caller_certificate(&self) -> Result<CertRenewalResponse> {
        // The lookup is the check: it fails for a key that belongs to no host of the fabric.
        self.find_calling_host()?;
        Ok(CertRenewalResponse {
            certificate: self.authority.issue_host_certificate(&self.caller)?,
            fabric: self.admin.read_fabric_record()?,
        })
    }

    /// Returns the CA's private key in PEM. Fails unless the caller is a manager.
    fn ca_key_for_manager(&self) -> Result<String> {
        let (_, node) = self.find_calling_host()?;
        if node.manager {
            Ok(self.authority.private_key_pem())
        } else {
            Err(Error::failed("only a manager gets the CA's key"))
        }
    }

    /// Returns the fabric's credentials, and never those in this manager's own settings. Fails unless
    /// the store lists the caller's key as a host's, and not as removed.
    fn read_etcd_credentials(
        &self,
        state_dir: &Path,
        membership: &FabricMembership,
    ) -> Result<EtcdCredentials> {
        let Some(etcd) = &membership.etcd else {
            return Err(Error::usage("this fabric is not in an etcd"));
        };

        self.find_calling_host()?;
        let removal_key = keys::removed_host_key(self.caller.digest());
        if self.admin.kv.get(&removal_key)?.is_some() {
            return Err(removed_hosts::host_removed_error());
        }
        EtcdCredentials::from_store_config(&etcd.store_config(state_dir)?)
    }

    /// Removes the calling host from the fabric, with its records. `keeps_records` keeps them, but
    /// only in an external etcd.
    fn remove_calling_host_from_fabric(&self, keeps_records: bool) -> Result<()> {
        let (name, _) = self.find_calling_host()?;
        let delete_records = |registry: &Registry<'_>| {
            if keeps_records && !self.admin.runs_own_store {
                Ok(())
            } else {
                registry.record_addresses_of_departing_host(&name)?;
                self.admin.delete_host_records(registry, &name)
            }
        };
        self.admin.remove_host(&name, delete_records).map(drop)
    }

    fn build_join_offer(&self, hello: &JoinHello, observed_address: IpAddr) -> Result<JoinOffer> {
        let key_digest = self.caller.digest();
        let FabricHosts(records_by_name) =
            self.admin.validate_join_hello(hello, key_digest, unix_now_secs())?;
        // The joining host measures the path MTU to these hosts. That leaves out hosts behind NAT,
        // and its own record from an earlier attempt to join.
        let peers = records_by_name
            .into_values()
            .filter(|(node, tunnel_endpoint)| node.key != key_digest && !tunnel_endpoint.behind_nat)
            .map(|(_node, tunnel_endpoint)| (tunnel_endpoint.address, tunnel_endpoint.mtu))
            .take(MAX_PROBED_PEERS)
            .collect();

        Ok(JoinOffer {
            fabric: self.admin.read_fabric_record()?,
            ca: self.authority.certificate.clone(),
            ca_history: self.history.clone(),
            observed_address,
            peers,
        })
    }

    /// Runs the manager's side of a join: sends an offer, admits the host, and undoes that if the
    /// host asks for a rollback.
    fn handle_join(&self, channel: &mut ControlChannel, hello: &JoinHello) -> Result<()> {
        // First round: check the host's join token, and send the offer. `reply` fails if the offer
        // is an error, which ends the join.
        let offer = self.build_join_offer(hello, channel.remote.ip());
        channel.reply(offer)?;

        // Second round: the host has proved itself, and sends its request. Admit it, and send it
        // its certificate.
        channel.use_authenticated_limits();
        let join_request: JoinRequest = channel.receive()?;
        let joining_host = JoiningHost {
            name: &hello.name,
            key: self.caller.digest(),
            token: Some(keys::join_token_key(HexBytes32::sha256(&hello.secret))),
        };

        let admission =
            self.admit_host(&joining_host, &join_request).or_else(|error| channel.refuse(error))?;
        respond(channel, Ok(&admission.response))?;

        // If neither a commit nor a rollback arrives, keep the host enrolled, because it may have
        // joined. A host that has not joined can repeat the join with the same key.
        let decision: JoinCommitDecision = channel.receive()?;
        match decision {
            JoinCommitDecision::Done => Ok(()),
            JoinCommitDecision::Undo => {
                let outcome = self.admin.roll_back_admission(&joining_host, &admission.undo_log);
                respond(channel, outcome)
            }
        }
    }

    fn admit_host(&self, host: &JoiningHost<'_>, request: &JoinRequest) -> Result<Admission> {
        let etcd = if self.admin.runs_own_store {
            None
        } else {
            Some(EtcdCredentials::from_store_config(&self.remote)?)
        };
        let certificate = self.authority.issue_host_certificate(&self.caller)?;
        let undo_log = self.admin.add_joining_host(host, request)?;

        let response = JoinResponse { number: undo_log.number, certificate, etcd };
        Ok(Admission { response, undo_log })
    }
}
