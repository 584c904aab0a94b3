//! A controller's answers to other hosts.

use std::net::TcpStream;
use std::path::PathBuf;

use super::admin::{self, Admin};
use super::admit::Applicant;
use super::credentials::Credentials;
use super::pki::{Authority, PublicKey};
use super::tls;
use super::wire::{self, Channel, Hello, Offer, Renewal, Request, Verdict, Welcome};
use crate::error::{Context as _, Error, Result};
use crate::observe::fabric::{REJOIN, REMOVED};
use crate::ops::Remote;
use crate::ops::context::membership::Membership;
use crate::registry::fabric::{FabricRecord, NodeRecord};
use crate::registry::lease::now;
use crate::registry::{Registry, keys};
use crate::spec::Hex32;

/// The hosts to which a new one measures its paths.
const MEASURED: usize = 32;

pub struct Desk {
    pub state_dir: PathBuf,
    /// The fabric's etcd, as the host's settings have it.
    pub etcd: Option<Remote>,
    /// Is called when the host's membership has changed.
    pub wake: Box<dyn Fn() + Send + Sync>,
}

/// A manager, and the key of the one who calls it.
struct Manager {
    authority: Authority,
    remote: Remote,
    admin: Admin,
    caller: PublicKey,
}

impl Desk {
    pub fn answer(&self, tcp: TcpStream) {
        // Strangers must not fill the log.
        if let Err(error) = self.converse(tcp) {
            tracing::debug!(%error, "a caller was refused");
        }
    }

    fn converse(&self, tcp: TcpStream) -> Result<()> {
        let own = Membership::read(&self.state_dir)?.ok_or_else(super::no_fabric)?;
        let channel = Channel::new(tcp, wire::identity(&self.state_dir)?.server()?);
        let mut channel = channel.or_failed(|| "no handshake".into())?;
        let request: Request = channel.receive()?;
        if let Request::Managers(fabric) = request {
            let proved = tls::require_manager(&channel.chain(), own.fabric.id, now());
            return channel.reply(proved.and_then(|()| self.hear(fabric)));
        }
        // The time that the store takes is not the caller's.
        channel.wait_longer();
        let manager = match self.manager(&own, &channel) {
            Ok(manager) => manager,
            Err(error) => return channel.reply(Err(error)),
        };
        match request {
            Request::Join(hello) => manager.join(&mut channel, &hello),
            Request::Renew => channel.reply(manager.renew()).map(drop),
            Request::AuthorityKey => channel.reply(manager.authority_key()).map(drop),
            Request::Leave { keeps_records } => channel.reply(manager.leave(keeps_records)),
            Request::Managers(_) => Ok(()),
        }
    }

    fn hear(&self, fabric: FabricRecord) -> Result<()> {
        Membership::change(&self.state_dir, |own| own.follow(fabric))?;
        (self.wake)();
        Ok(())
    }

    fn manager(&self, own: &Membership, channel: &Channel) -> Result<Manager> {
        let caller = channel.chain().first().and_then(PublicKey::in_certificate);
        let caller = caller.ok_or_else(|| Error::usage("a host's key is one of P-256"))?;
        let authority = Authority::read(&self.state_dir)?;
        let authority =
            authority.ok_or_else(|| Error::unreachable("it is no manager of the fabric"))?;
        let remote = admin::remote(&self.state_dir, own, self.etcd.as_ref())?;
        let admin = Admin::open(&remote, own.etcd.is_none())?;
        Ok(Manager {
            authority,
            remote,
            admin,
            caller,
        })
    }
}

impl Manager {
    /// The host that calls. Its certificate may have expired: the key counts.
    fn node(&self) -> Result<(String, NodeRecord)> {
        let hosts = self.admin.hosts()?;
        let found = hosts.with_key(self.caller.digest());
        let (name, node) = found.ok_or_else(|| Error::not_found(REMOVED).hint(REJOIN))?;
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
        match self.node()?.1.manager {
            true => Ok(self.authority.key()),
            false => Err(Error::failed("only a manager gets the CA's key")),
        }
    }

    fn leave(&self, keeps_records: bool) -> Result<()> {
        let (name, _) = self.node()?;
        let free = |registry: &Registry<'_>| match keeps_records && !self.admin.has_members {
            true => Ok(()),
            false => self.admin.retire(registry, &name),
        };
        self.admin.expel(&name, free).map(drop)
    }

    fn join(&self, channel: &mut Channel, hello: &Hello) -> Result<()> {
        let (key, seen) = (self.caller.digest(), channel.remote.ip());
        let offer = self.admin.greet(hello, key, now()).and_then(|hosts| {
            let peers = hosts
                .0
                .into_values()
                .filter(|(node, vtep)| node.key != key && !vtep.behind_nat);
            Ok(Offer {
                fabric: self.admin.fabric()?,
                ca: self.authority.certificate.clone(),
                seen,
                peers: peers
                    .map(|(_, it)| (it.address, it.mtu))
                    .take(MEASURED)
                    .collect(),
            })
        });
        channel.reply(offer)?;
        channel.trust();
        let application = channel.receive()?;
        let who = Applicant {
            name: &hello.name,
            key,
            token: Some(keys::token(Hex32::digest(&hello.secret))),
        };
        let mut admitted = None;
        let mut welcome = || {
            let etcd = (!self.admin.has_members).then(|| Credentials::of(&self.remote));
            let (etcd, certificate) = (etcd.transpose()?, self.authority.for_host(&self.caller)?);
            let number = admitted
                .insert(self.admin.admit(&who, &application)?)
                .number;
            Ok(Welcome {
                number,
                certificate,
                etcd,
            })
        };
        channel.reply(welcome())?;
        // A host that says nothing may have joined. If not, it can repeat the join with its key.
        match (channel.receive()?, admitted) {
            (Verdict::Undo, Some(admitted)) => channel.reply(self.admin.take_back(&who, &admitted)),
            _ => Ok(()),
        }
    }
}
