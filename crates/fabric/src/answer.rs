//! The controller's handlers for requests from other hosts.

use std::net::TcpStream;
use std::path::PathBuf;

use crate::admin::{self, Admin};
use crate::admit::Applicant;
use crate::backup::survey::Knowledge;
use crate::ca::{self, Ca, History};
use crate::credentials::Credentials;
use crate::pki::{Authority, PublicKey};
use crate::tls;
use crate::wire::{self, Channel, Hello, JoinOffer, Renewal, Request, Standing, Verdict, Welcome};
use netpipe_base::{Context as _, Error, Result, now};
use netpipe_context::Remote;
use netpipe_context::records::membership::Membership;
use netpipe_context::records::removed;
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::{Registry, keys};
use netpipe_spec::Hex32;

/// The maximum number of hosts to which a new host measures the path MTU.
const MAX_PROBED_PEERS: usize = 32;

pub struct Handler {
    pub state_dir: PathBuf,
    /// The external etcd from the host's settings, if the fabric uses one.
    pub etcd: Option<Remote>,
    /// Called when the host's membership has changed.
    pub wake: Box<dyn Fn() + Send + Sync>,
}

/// This host's credentials as a manager, and the client's public key.
struct Manager {
    authority: Authority,
    history: History,
    remote: Remote,
    admin: Admin,
    caller: PublicKey,
}

impl Handler {
    pub fn answer(&self, tcp: TcpStream) {
        // Unauthenticated clients must not be able to fill the log.
        if let Err(error) = self.handle(tcp) {
            tracing::debug!(%error, "a caller was refused");
        }
    }

    fn handle(&self, tcp: TcpStream) -> Result<()> {
        let own = Membership::read(&self.state_dir)?.ok_or_else(crate::no_fabric)?;
        let channel = Channel::new(tcp, wire::identity(&self.state_dir)?.server()?);
        let mut channel = channel.or_failed(|| "no handshake".into())?;
        let request: Request = channel.receive()?;
        // A removed voter is told too, so that it stops its member.
        if let Request::Fabric = request {
            return channel.reply(Ok(&own.fabric)).map(drop);
        }
        let caller = channel.chain().first().and_then(PublicKey::in_certificate);
        let Some(caller) = caller else {
            return channel.reply(Err(Error::usage("a host's key must be a P-256 key")));
        };
        // A damaged file is replaced in the controller's next round, and the store knows the removals too.
        let removals = removed::read(&self.state_dir).unwrap_or_default();
        match (removals.0.get(&caller.digest()), &request) {
            (Some(record), Request::Standing { .. }) => {
                return channel
                    .reply(Ok(Standing::Removed(record.clone())))
                    .map(drop);
            }
            (None, _) => {}
            (Some(_), _) => return channel.reply(Err(removed::error())),
        }
        if let Request::Managers(fabric) = request {
            let verified =
                tls::require_manager(&channel.chain(), ca::trusted(&self.state_dir)?, now());
            return channel.reply(verified.and_then(|()| self.update_managers(fabric)));
        }
        if let Request::Knowledge = request {
            let verified =
                tls::require_manager(&channel.chain(), ca::trusted(&self.state_dir)?, now());
            let knowledge = verified.map(|()| Knowledge::read(&self.state_dir, &own));
            return channel.reply(knowledge).map(drop);
        }
        // Waiting for the store must not count against the client's deadline.
        channel.extend_deadline();
        if let Request::Standing { ca } = request {
            return channel.reply(self.standing(&own, caller, ca)).map(drop);
        }
        let manager = match self.manager(&own, caller) {
            Ok(manager) => manager,
            Err(error) => return channel.reply(Err(error)),
        };
        match request {
            Request::Join(hello) => manager.join(&mut channel, &hello),
            Request::Renew => channel.reply(manager.renew()).map(drop),
            Request::AuthorityKey => channel.reply(manager.authority_key()).map(drop),
            Request::Leave { keeps_records } => channel.reply(manager.leave(keeps_records)),
            Request::Return(name, records) => {
                let (chain, ca) = (channel.chain(), &manager.authority.certificate);
                channel.reply(manager.admin.readmit(&chain, ca, &name, &records))
            }
            Request::Knowledge
            | Request::Managers(_)
            | Request::Fabric
            | Request::Standing { .. } => Ok(()),
        }
    }

    fn update_managers(&self, fabric: FabricRecord) -> Result<()> {
        Membership::change(&self.state_dir, |own| own.follow(fabric))?;
        (self.wake)();
        Ok(())
    }

    /// The standing of a caller that is not removed, and trusts the CA `theirs`.
    fn standing(&self, own: &Membership, caller: PublicKey, theirs: Hex32) -> Result<Standing> {
        let mut ca = Ca::read(&self.state_dir)?;
        let Some(authority) = ca.authority()?.filter(|_| ca.succeeds(theirs)) else {
            return Ok(Standing::Unchanged);
        };
        let certificate = authority.for_host(&caller)?;
        if !ca.was_made_for(caller.digest()) && !self.manager(own, caller)?.node()?.1.manager {
            ca.key = None;
        }
        Ok(Standing::Replaced { ca, certificate })
    }

    fn manager(&self, own: &Membership, caller: PublicKey) -> Result<Manager> {
        let ca = Ca::read(&self.state_dir)?;
        let authority = ca.authority()?.filter(|_| !removed::own(&self.state_dir));
        let authority =
            authority.ok_or_else(|| Error::unreachable("it is not a manager of the fabric"))?;
        let remote = admin::remote(&self.state_dir, own, self.etcd.as_ref())?;
        let admin = Admin::open(&remote, own.etcd.is_none())?;
        Ok(Manager {
            authority,
            history: ca.history,
            remote,
            admin,
            caller,
        })
    }
}

impl Manager {
    /// The calling host, identified by its key. Its certificate may have expired.
    fn node(&self) -> Result<(String, NodeRecord)> {
        let hosts = self.admin.hosts()?;
        let found = hosts.with_key(self.caller.digest());
        let (name, node) = found.ok_or_else(removed::error)?;
        Ok((name.into(), node.clone()))
    }

    fn renew(&self) -> Result<Renewal> {
        self.node()?;
        Ok(Renewal {
            certificate: self.authority.for_host(&self.caller)?,
            fabric: self.admin.fabric()?,
        })
    }

    fn authority_key(&self) -> Result<String> {
        if self.node()?.1.manager {
            Ok(self.authority.key())
        } else {
            Err(Error::failed("only a manager gets the CA's key"))
        }
    }

    fn leave(&self, keeps_records: bool) -> Result<()> {
        let (name, _) = self.node()?;
        let free = |registry: &Registry<'_>| {
            if keeps_records && !self.admin.has_members {
                Ok(())
            } else {
                self.admin.retire(registry, &name)
            }
        };
        self.admin.remove_host(&name, free).map(drop)
    }

    fn join(&self, channel: &mut Channel, hello: &Hello) -> Result<()> {
        let (key, seen) = (self.caller.digest(), channel.remote.ip());
        let offer = self.admin.check_hello(hello, key, now()).and_then(|hosts| {
            let peers = hosts
                .0
                .into_values()
                .filter(|(node, vtep)| node.key != key && !vtep.behind_nat);
            Ok(JoinOffer {
                fabric: self.admin.fabric()?,
                ca: self.authority.certificate.clone(),
                ca_history: self.history.clone(),
                seen,
                knows_lists: true,
                peers: peers
                    .map(|(_, vtep)| (vtep.address, vtep.mtu))
                    .take(MAX_PROBED_PEERS)
                    .collect(),
            })
        });
        channel.reply(offer)?;
        channel.trust();
        let application = channel.receive()?;
        let applicant = Applicant {
            name: &hello.name,
            key,
            token: Some(keys::token(Hex32::digest(&hello.secret))),
        };
        let mut admitted = None;
        let mut welcome = || {
            let etcd = (!self.admin.has_members).then(|| Credentials::from_remote(&self.remote));
            let (etcd, certificate) = (etcd.transpose()?, self.authority.for_host(&self.caller)?);
            let number = admitted
                .insert(self.admin.admit(&applicant, &application)?)
                .number;
            Ok(Welcome {
                number,
                certificate,
                etcd,
            })
        };
        channel.reply(welcome())?;
        // Without a verdict the host may have joined, so it stays. If it has not, it can repeat the join with the
        // same key.
        match (channel.receive()?, admitted) {
            (Verdict::Undo, Some(admitted)) => {
                channel.reply(self.admin.roll_back(&applicant, &admitted))
            }
            _ => Ok(()),
        }
    }
}
