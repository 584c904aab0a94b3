//! `netpipe fabric init`: creates a fabric with this host as its first manager.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::admin::{self, Admin};
use crate::admit::{Admitted, Applicant};
use crate::ca::Ca;
use crate::credentials::Credentials;
use crate::enter::{self, Entered, Host, UnderlayOptions};
use crate::member::MemberProcess;
use crate::pki::{Authority, PublicKey};
use crate::wire::Application;
use crate::{process, underlay};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::HostOptions;
use netpipe_context::records::membership::{File, Membership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_registry::record::{VERSION, encode};
use netpipe_spec::{Hex32, Transport};
use netpipe_store::{Compare, Kv as _, Op, Txn};
use netpipe_sys::signal::Interrupt;

const CONTROL_PORT: u16 = 7471;

/// How long to wait for a new member to respond.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The options that are fixed when a fabric is created.
#[derive(Debug, Clone, Copy, Default)]
pub struct FabricOptions {
    pub transport: Option<Transport>,
    pub port: Option<u16>,
    pub control_port: Option<u16>,
    /// Whether this host's member continues alone, because the other voters are permanently lost.
    pub recover: bool,
}

impl FabricOptions {
    pub(super) fn record(&self, id: Hex32, first: IpAddr) -> Result<FabricRecord> {
        let transport = self.transport.unwrap_or(Transport::Vxlan);
        if self.port.is_some() && transport.usual_port().is_none() {
            return Err(Error::usage("GRE has no port").hint("omit --port"));
        }
        Ok(FabricRecord {
            version: VERSION,
            id,
            transport,
            port: self.port.or(transport.usual_port()),
            control_port: self.control_port.unwrap_or(CONTROL_PORT),
            managers: vec![first],
            generation: 1,
        })
    }

    /// A WireGuard port that was given is also this host's, and no free one replaces it.
    fn for_host(&self, asked: UnderlayOptions) -> UnderlayOptions {
        let is_own = self.transport == Some(Transport::Wireguard);
        let port = self.port.filter(|_| is_own);
        UnderlayOptions { port, ..asked }
    }

    fn refuse_other(&self, fabric: &FabricRecord) -> Result<()> {
        let is_same = self
            .transport
            .is_none_or(|transport| transport == fabric.transport)
            && self.port.is_none_or(|port| Some(port) == fabric.port)
            && self
                .control_port
                .is_none_or(|port| port == fabric.control_port);
        if is_same {
            Ok(())
        } else {
            Err(Error::conflict("this host is in a fabric with another transport or other ports")
                .hint("see `netpipe fabric status`; to start again, run `netpipe fabric leave` on each host"))
        }
    }
}

pub fn init(
    options: &HostOptions,
    fixed: FabricOptions,
    asked: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<Entered> {
    let host = Host::open(options, interrupt)?;
    if let Some(own) = &host.membership {
        fixed.refuse_other(&own.fabric)?;
        if fixed.recover {
            crate::recover::recover(&host, own)?;
        }
        return crate::join::resume(&host, own, asked);
    }
    if fixed.recover {
        return Err(crate::no_fabric());
    }
    let (authority, records) = (Authority::generate()?, host.records()?);
    let (local, address) = asked.addresses(underlay::first_address)?;
    let remote = host.alone.records.remote();
    let etcd = remote.map(Credentials::from_remote).transpose()?;
    let mtu = asked.mtu.map_or_else(|| underlay::link_mtu(local), Ok)?;
    let fabric = fixed.record(authority.id()?, address)?;
    let own = Membership {
        fixed: fixed.for_host(asked).fixed(&host, &fabric, local)?,
        etcd: etcd.as_ref().map(|credentials| credentials.etcd.clone()),
        address,
        votes: etcd.is_none(),
        ..Membership::new(fabric, &host.alone.host, local, mtu)
    };
    let ((vtep, wireguard), setup) = (enter::vtep(&host.alone, &own)?, host.setup()?);
    let (brought, key) = (enter::count(&records), host.key()?);
    let public = PublicKey::from_pair(&key);
    let applicant = Applicant {
        name: &own.name,
        key: public.digest(),
        token: None,
    };
    let mut created = None;
    let work = || {
        let state_dir = host.state_dir();
        // An earlier attempt that was killed may have left a member's data.
        crate::member::set_aside(state_dir)?;
        File::Key.write(state_dir, key.serialize_pem())?;
        Ca::first(&authority).install(state_dir)?;
        File::Certificate.write(state_dir, authority.for_host(&public)?)?;
        File::ManagerCertificate.write(state_dir, authority.for_manager(&public, address)?)?;
        wireguard
            .iter()
            .try_for_each(|key| File::WireguardKey.write(state_dir, key.to_string()))?;
        etcd.map(|credentials| credentials.save(state_dir))
            .transpose()?;
        let application = Application { vtep, records };
        create_records(&host, &own, &applicant, &application, &mut created)?;
        host.switch(&own, setup, brought)
    };
    work().map_err(|error| {
        // The fabric's own store is deleted with the member's files; only an external etcd needs a rollback.
        let in_etcd = created.filter(|_| own.etcd.is_some());
        let undone = in_etcd.map_or(Ok(()), |(admin, admitted): (Admin, Option<Admitted>)| {
            admitted
                .iter()
                .try_for_each(|admitted| admin.roll_back(&applicant, admitted))?;
            Ok(admin.kv.delete(&keys::fabric()).map(drop)?)
        });
        undo(&host, &own, error, undone)
    })
}

/// Also deletes the first daily backup, which the controller may have made of a fabric that now never was.
fn undo(host: &Host<'_>, own: &Membership, error: Error, in_etcd: Result<()>) -> Error {
    let error = host.undone(error, in_etcd);
    let _ = crate::backup::daily::remove_all(host.state_dir(), own);
    error
}

/// Opens the external etcd, or starts a first member in `state_dir` and waits until it answers.
pub(super) fn open_new_store(
    host: &Host<'_>,
    state_dir: &Path,
    own: &Membership,
) -> Result<(Admin, Option<MemberProcess>)> {
    let remote = admin::remote(state_dir, own, host.alone.records.remote())?;
    let start = || MemberProcess::start(state_dir, own, &[], process::log(state_dir)?);
    let mut member = own.etcd.is_none().then(start).transpose()?;
    let deadline = (host.alone.interrupt).deadline(START_TIMEOUT, Duration::from_millis(10));
    let admin = loop {
        let asked = remote.open(&own.name, member.as_ref().map(|_| START_TIMEOUT / 30));
        let is_starting = member
            .as_mut()
            .is_some_and(|member| member.0.try_wait().is_ok_and(|ended| ended.is_none()));
        match asked {
            Ok(_) => break Admin::open(&remote, member.is_some())?,
            Err(error)
                if error.kind() == Kind::Unreachable && is_starting && deadline.wait()? => {}
            Err(error) if member.is_none() => return Err(error),
            Err(error) => {
                let log = File::Log.find(state_dir)?.unwrap_or_default();
                let why = log.lines().find_map(|line| line.strip_prefix("error: "));
                return Err(Error::failed(format!(
                    "the member of the store does not start: {}",
                    why.unwrap_or(&error.to_string())
                )));
            }
        }
    };
    Ok((admin, member))
}

/// Writes the fabric's first records. The member runs only during this call; the controller starts it again.
fn create_records(
    host: &Host<'_>,
    own: &Membership,
    applicant: &Applicant<'_>,
    application: &Application,
    created: &mut Option<(Admin, Option<Admitted>)>,
) -> Result<()> {
    let (admin, _member) = open_new_store(host, host.state_dir(), own)?;
    let first = Txn::when([Compare::missing(keys::fabric())]);
    let put = Op::put(keys::fabric(), encode(&own.fabric)?);
    if !admin.kv.txn(&first.then([put]))?.succeeded {
        return Err(Error::conflict("this store has a fabric already")
            .hint("join it with a token from one of its managers, or pass another --kv-prefix")
            .hint("if all its hosts are lost: netpipe kv del --prefix /netpipe/v1/fabric/"));
    }
    let (admin, admitted) = created.insert((admin, None));
    if admin.has_members {
        admin.enable_auth()?;
    }
    *admitted = Some(admin.admit(applicant, application)?);
    if admin.has_members {
        let id = admin.members()?.first().map(|member| member.id);
        admin.change(&keys::node(&own.name), |node: &mut NodeRecord| {
            node.member = id;
        })?;
    }
    Ok(())
}
