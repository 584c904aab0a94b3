//! The controller's handlers for requests from other hosts. The *controller* is the process that
//! keeps a host in its fabric. A *manager* is a host that has the CA's key and admits other hosts.

use std::net::{IpAddr, TcpStream};
use std::path::PathBuf;

use crate::admin::{self, FabricAdminClient};
use crate::admission::JoiningHost;
use crate::backup::host_survey::HostListSnapshot;
use crate::ca::{self, CaRotationHistory, FabricCa};
use crate::etcd_credentials::EtcdCredentials;
use crate::pki::{CaSigner, PublicKey};
use crate::protocol::{
    self, CertRenewalResponse, ControlChannel, ControlRequest, JoinCommitOrRollback, JoinHello,
    JoinOffer, JoinResponse, RemovalOrCaChangeReply,
};
use crate::tls;
use netpipe_base::{Error, Result, ResultExt as _, unix_now_secs};
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::{Registry, keys};
use netpipe_spec::HexBytes32;

/// The maximum number of hosts to which a joining host measures the path MTU.
const MAX_PROBED_PEERS: usize = 32;

pub struct ControlRequestHandler {
    pub state_dir: PathBuf,
    /// The external etcd from the host's settings, if the fabric uses one.
    pub etcd: Option<SharedStoreConfig>,
    /// Called when the host's membership has changed.
    pub wake: Box<dyn Fn() + Send + Sync>,
}

/// What a manager needs to serve one request: its own credentials, and the caller's public key.
struct ManagerSession {
    authority: CaSigner,
    /// The earlier rotations of the CA.
    history: CaRotationHistory,
    /// The settings with which this manager connects to the store.
    remote: SharedStoreConfig,
    admin: FabricAdminClient,
    caller: PublicKey,
}

impl ControlRequestHandler {
    pub fn serve_connection(&self, tcp: TcpStream) {
        // Log only at debug level, so that unauthenticated clients cannot fill the log.
        if let Err(error) = self.handle_request(tcp) {
            tracing::debug!(%error, "a caller was refused");
        }
    }

    /// Reads one request from a new connection, and answers it.
    fn handle_request(&self, tcp: TcpStream) -> Result<()> {
        let membership =
            FabricMembership::read(&self.state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
        let channel = ControlChannel::handshake(
            tcp,
            protocol::read_tls_identity(&self.state_dir)?.new_server_connection()?,
        );
        let mut channel = channel.or_fail_with(|| "no handshake".into())?;
        let request: ControlRequest = channel.receive()?;

        // Answer the `Fabric` request before checking for removal, so that a removed voter also
        // learns of a newer store and stops its member.
        if let ControlRequest::Fabric = request {
            return channel.reply(Ok(&membership.fabric)).map(drop);
        }

        let caller = channel
            .peer_certificate_chain()
            .first()
            .and_then(PublicKey::from_certificate);
        let Some(caller) = caller else {
            return channel.reply(Err(Error::usage("a host's key must be a P-256 key")));
        };

        // Treat a damaged file of removed hosts as empty: the controller rewrites it in its next
        // round, and the store has the removals too.
        let removals = removed_hosts::read_removed_hosts_file(&self.state_dir).unwrap_or_default();
        match (removals.0.get(&caller.digest()), &request) {
            (Some(record), ControlRequest::Standing { .. }) => {
                return channel
                    .reply(Ok(RemovalOrCaChangeReply::Removed(record.clone())))
                    .map(drop);
            }
            (None, _) => {}
            (Some(_), _) => return channel.reply(Err(removed_hosts::host_removed_error())),
        }

        // Serve the requests that only a manager may send: a new list of managers, or a query for
        // the hosts that this host knows.
        let verify_caller_is_manager = |channel: &ControlChannel| -> Result<_> {
            Ok(tls::verify_manager_chain(
                &channel.peer_certificate_chain(),
                ca::read_trusted_digest(&self.state_dir)?,
                unix_now_secs(),
            ))
        };
        if let ControlRequest::Managers(fabric) = request {
            let verified = verify_caller_is_manager(&channel)?;
            return channel.reply(verified.and_then(|()| self.save_manager_list(fabric)));
        }
        if let ControlRequest::Knowledge = request {
            let verified = verify_caller_is_manager(&channel)?;
            let host_list = verified.map(|()| HostListSnapshot::read(&self.state_dir, &membership));
            return channel.reply(host_list).map(drop);
        }

        // Extend the deadline, so that waiting for the store does not count against the client.
        channel.extend_deadline();
        if let ControlRequest::Standing { ca } = request {
            return channel
                .reply(self.reissue_certificate_if_ca_rotated(&membership, caller, ca))
                .map(drop);
        }

        // The remaining requests need this host to be a manager.
        let manager = match self.open_manager_session(&membership, caller) {
            Ok(manager) => manager,
            Err(error) => return channel.reply(Err(error)),
        };
        match request {
            ControlRequest::Join(hello) => manager.handle_join(&mut channel, &hello),
            ControlRequest::Renew => channel.reply(manager.renew_caller_certificate()).map(drop),
            ControlRequest::AuthorityKey => channel.reply(manager.ca_key_for_manager()).map(drop),
            ControlRequest::Leave { keeps_records } => {
                channel.reply(manager.handle_leave(keeps_records))
            }
            ControlRequest::Return(name, records) => {
                let chain = channel.peer_certificate_chain();
                let ca = &manager.authority.certificate;
                channel.reply(
                    manager
                        .admin
                        .readmit_host_after_restore(&chain, ca, &name, &records),
                )
            }
            ControlRequest::Knowledge
            | ControlRequest::Managers(_)
            | ControlRequest::Fabric
            | ControlRequest::Standing { .. } => Ok(()),
        }
    }

    fn save_manager_list(&self, fabric: FabricRecord) -> Result<()> {
        FabricMembership::update_file(&self.state_dir, |stored| {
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
    ) -> Result<RemovalOrCaChangeReply> {
        let mut ca = FabricCa::recover_and_read(&self.state_dir)?;
        let Some(authority) = ca.signer()?.filter(|_| ca.is_successor_of(caller_ca)) else {
            return Ok(RemovalOrCaChangeReply::Unchanged);
        };

        let certificate = authority.issue_host_certificate(&caller)?;
        // Send the CA's private key only to a host that was a manager at the rotation, or is now.
        if !ca.was_manager_at_rotation(caller.digest()) {
            let (_, node) = self
                .open_manager_session(membership, caller)?
                .find_calling_host()?;
            if !node.manager {
                ca.key = None;
            }
        }
        Ok(RemovalOrCaChangeReply::Replaced { ca, certificate })
    }

    /// Connects to the store as a manager. Fails if this host lacks the CA's key or has been
    /// removed.
    fn open_manager_session(
        &self,
        membership: &FabricMembership,
        caller: PublicKey,
    ) -> Result<ManagerSession> {
        let ca = FabricCa::recover_and_read(&self.state_dir)?;
        let authority = ca
            .signer()?
            .filter(|_| !removed_hosts::is_this_host_removed(&self.state_dir));
        let authority =
            authority.ok_or_else(|| Error::unreachable("it is not a manager of the fabric"))?;

        let remote =
            admin::store_client_config_as_manager(&self.state_dir, membership, self.etcd.as_ref())?;
        let admin = FabricAdminClient::open(&remote, membership.etcd.is_none())?;
        Ok(ManagerSession {
            authority,
            history: ca.history,
            remote,
            admin,
            caller,
        })
    }
}

impl ManagerSession {
    /// Finds the calling host by its key alone, because its certificate may have expired.
    fn find_calling_host(&self) -> Result<(String, NodeRecord)> {
        let hosts = self.admin.read_hosts()?;
        let host = hosts.find_by_key_digest(self.caller.digest());
        let (name, node) = host.ok_or_else(removed_hosts::host_removed_error)?;
        Ok((name.into(), node.clone()))
    }

    fn renew_caller_certificate(&self) -> Result<CertRenewalResponse> {
        self.find_calling_host()?;
        Ok(CertRenewalResponse {
            certificate: self.authority.issue_host_certificate(&self.caller)?,
            fabric: self.admin.read_fabric_record()?,
        })
    }

    fn ca_key_for_manager(&self) -> Result<String> {
        let (_, node) = self.find_calling_host()?;
        if node.manager {
            Ok(self.authority.private_key_pem())
        } else {
            Err(Error::failed("only a manager gets the CA's key"))
        }
    }

    /// Removes the calling host from the fabric, with its records. `keeps_records` keeps them, but
    /// only in an external etcd.
    fn handle_leave(&self, keeps_records: bool) -> Result<()> {
        let (name, _) = self.find_calling_host()?;
        let delete_records = |registry: &Registry<'_>| {
            if keeps_records && !self.admin.runs_own_store {
                Ok(())
            } else {
                self.admin.delete_host_records(registry, &name)
            }
        };
        self.admin.remove_host(&name, delete_records).map(drop)
    }

    /// Validates a joining host's first message, and tells it what it needs to prepare the join.
    fn build_join_offer(&self, hello: &JoinHello, observed_address: IpAddr) -> Result<JoinOffer> {
        let key = self.caller.digest();
        let hosts = self
            .admin
            .validate_join_hello(hello, key, unix_now_secs())?;
        let peers = hosts
            .0
            .into_values()
            .filter(|(node, vtep)| node.key != key && !vtep.behind_nat);
        Ok(JoinOffer {
            fabric: self.admin.read_fabric_record()?,
            ca: self.authority.certificate.clone(),
            ca_history: self.history.clone(),
            observed_address,
            knows_lists: true,
            peers: peers
                .map(|(_, vtep)| (vtep.address, vtep.mtu))
                .take(MAX_PROBED_PEERS)
                .collect(),
        })
    }

    /// Runs the manager's side of a join: sends an offer, admits the host, and undoes that if the
    /// host asks for a rollback.
    fn handle_join(&self, channel: &mut ControlChannel, hello: &JoinHello) -> Result<()> {
        let offer = self.build_join_offer(hello, channel.remote.ip());
        channel.reply(offer)?;

        channel.use_authenticated_limits();
        let join_request = channel.receive()?;
        let joining_host = JoiningHost {
            name: &hello.name,
            key: self.caller.digest(),
            token: Some(keys::join_token_key(HexBytes32::sha256(&hello.secret))),
        };

        let mut undo_log = None;
        let mut admit = || {
            let etcd = (!self.admin.runs_own_store)
                .then(|| EtcdCredentials::from_store_config(&self.remote));
            let etcd = etcd.transpose()?;
            let certificate = self.authority.issue_host_certificate(&self.caller)?;
            let number = undo_log
                .insert(self.admin.add_joining_host(&joining_host, &join_request)?)
                .number;
            Ok(JoinResponse {
                number,
                certificate,
                etcd,
            })
        };
        channel.reply(admit())?;

        // If neither a commit nor a rollback arrives, keep the host enrolled, because it may have
        // joined. A host that has not joined can repeat the join with the same key.
        match (channel.receive()?, undo_log) {
            (JoinCommitOrRollback::Undo, Some(undo_log)) => {
                channel.reply(self.admin.roll_back_admission(&joining_host, &undo_log))
            }
            _ => Ok(()),
        }
    }
}
